"""The subcommands that must not act on the view of an agent that is not ready."""

import pytest

from coterie.agent import attach
from coterie.agent.client import AgentProblemError, Client
from coterie.cli.applications import find_socket
from coterie.cli.subcommands import coordination
from coterie.node.backup import backup, file_format
from tests.cli.running import run_failing, run_ok, run_reporting
from tests.node.sharded_cluster import member
from tests.waiting import until

REASON = "1 of the 2 members"


@pytest.fixture(autouse=True)
def unready(application, monkeypatch):
    """Serve the API of a node that `min_members` keeps unready."""
    with member("a", application=application, min_members=2) as node:
        until(lambda: REASON in node.readiness.reason)
        attach(node)
        monkeypatch.setenv("COTERIE_AGENT", find_socket(application))
        yield node


def test_backup_fails_with_the_reason_and_keeps_the_file(capsys, tmp_path, monkeypatch):
    path = tmp_path / "nightly"
    path.write_bytes(b"good")
    message = run_failing(capsys, 4, "backup", str(path), "--timeout", "200ms")
    assert "not ready after 0.2 s" in message
    assert REASON in message
    assert "--allow-unready" in message
    monkeypatch.setattr(backup, "READY_TIMEOUT_SECONDS", 0.05)
    assert "after 0.05 s" in run_failing(capsys, 4, "backup", str(path), "--skip-sharded")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"good"]
    run_reporting(capsys, "backup", str(path), "--allow-unready")
    assert path.read_bytes().startswith(file_format.HEADER)


def test_backup_route_responds_with_503(application):
    with Client(find_socket(application)) as client:
        with pytest.raises(AgentProblemError, match=REASON) as caught:
            next(client.download("v1", "backup", timeout="0s"))
        assert caught.value.status == 503


def test_owner_mine_fails_with_the_reason(capsys):
    assert REASON in run_failing(capsys, 4, "owner", "nightly", "--mine", "--timeout", "1s")
    assert run_ok(capsys, "owner", "nightly") == "a\n"


def test_owner_mine_waits_for_readiness(capsys, monkeypatch):
    reasons = ["", "starting", "starting"]
    monkeypatch.setattr(coordination, "unready_reason", lambda _: reasons.pop())
    run_ok(capsys, "owner", "nightly", "--mine", "--timeout", "60s")
    assert not reasons


def test_wait_for_shards_waits_for_readiness(capsys, unready):
    assert REASON in run_failing(capsys, 1, "wait", "--for", "shards", "--timeout", "200ms")
    with member("b", application=unready.config.application):
        run_ok(capsys, "wait", "--for", "shards")
