"""The `limit` subcommand."""

import json

from tests.cli.running import failing, printed, run


def test_limit_hit_reports_result_in_exit_code(agent, capsys):
    hit = "limit", "hit", "deploy", "web", "--rate", "2", "--per", "24h"
    assert printed(capsys, *hit) == ""
    assert json.loads(printed(capsys, *hit, "-o", "json"))["remaining"] == 0
    assert run(*hit) == 1
    assert capsys.readouterr() == ("", "")
    assert run("limit", "hit", "deploy", "--rate", "2", "--per", "24h", "-n", "2") == 0
    assert "needs the names of all members" in failing(capsys, 2, *hit, "--exact")
    assert "rate must be from 1" in failing(capsys, 2, *hit[:4], "--rate", "0", "--per", "1m")
    assert "--per" in failing(capsys, 2, *hit[:6])
