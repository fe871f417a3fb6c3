"""The `limit` subcommand."""

import json

from tests.cli.running import run, run_failing, run_ok


def test_limit_hit_reports_result_in_exit_code(agent, capsys):
    hit = "limit", "hit", "deploy", "web", "--rate", "2", "--per", "24h"
    assert run_ok(capsys, *hit) == ""
    assert json.loads(run_ok(capsys, *hit, "-o", "json"))["remaining"] == 0
    assert run(*hit) == 1
    assert capsys.readouterr() == ("", "")
    assert run("limit", "hit", "deploy", "--rate", "2", "--per", "24h", "-n", "2") == 0
    assert "needs the names of all members" in run_failing(capsys, 2, *hit, "--exact")
    assert "rate must be from 1" in run_failing(capsys, 2, *hit[:4], "--rate", "0", "--per", "1m")
    assert "--per" in run_failing(capsys, 2, *hit[:6])
