"""The `members`, `info`, `digest`, `wait` and `leave` subcommands."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock

import pytest

from coterie.agent.client import AgentProblemError, Client
from coterie.cli.demo.cluster import Agent
from coterie.cli.subcommands import cluster
from coterie.cli.subcommands.cluster import parse_condition
from tests.cli.running import Output, run_failing, run_ok


def test_members_info_and_digest_describe_the_agent(agent: Agent, capsys: Output) -> None:
    header, row = run_ok(capsys, "members").splitlines()
    assert header.split()[:3] == ["NAME", "ADDRESS", "STATE"]
    assert row.split()[:3] == ["solo", agent.gossip, "alive"]
    (member,) = json.loads(run_ok(capsys, "members", "-o", "json"))["members"]
    assert member["name"] == "solo"
    assert "solo" in run_ok(capsys, "info")
    status = json.loads(run_ok(capsys, "info", "-o", "json"))
    assert run_ok(capsys, "digest") == status["digest"] + "\n"
    assert json.loads(run_ok(capsys, "digest", "-o", "json")) == {"digest": status["digest"]}


def test_wait_succeeds_only_when_condition_holds(
    agent: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    for condition in (
        "members=1",
        "members=1+",
        "members=0+",
        "converged",
        "ready",
        "state:solo=alive",
    ):
        assert run_ok(capsys, "wait", "--for", condition) == ""
    line = run_failing(capsys, 1, "wait", "--for", "members=2", "--timeout", "50ms")
    assert "members=2 did not hold" in line
    run_failing(capsys, 1, "wait", "--for", "members=0", "--timeout", "50ms")
    problem = AgentProblemError(503, {"detail": "no other member has answered yet"})
    with monkeypatch.context() as patch:
        patch.setattr(Client, "get", Mock(side_effect=problem))
        line = run_failing(capsys, 1, "wait", "--for", "ready", "--timeout", "0s")
    assert "ready did not hold" in line
    run_failing(capsys, 1, "wait", "--for", "members=2+", "--timeout", "50ms")
    run_failing(capsys, 1, "wait", "--for", "state:other=failed", "--timeout", "0s")


def test_parsed_condition_keeps_original_text() -> None:
    assert parse_condition("members=3")[0] == "members=3"
    assert parse_condition("state:web=1=failed")[0] == "state:web=1=failed"


class SlowAgent(BaseHTTPRequestHandler):
    """A fake agent that takes half a second to leave, well within its `handover` time."""

    def do_GET(self) -> None:
        self.respond(b'{"handover": 5.0}')

    def do_POST(self) -> None:
        time.sleep(0.5)
        self.respond(b'{"name": "slow"}')

    def respond(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def test_leave_extends_default_timeout_by_handover_time(
    capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "LEAVE_TIMEOUT_SECONDS", 0.2)
    with HTTPServer(("127.0.0.1", 0), SlowAgent) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            agent = f"127.0.0.1:{server.server_port}"
            assert run_ok(capsys, "leave", "--agent", agent) == "slow has left\n"
            run_failing(capsys, 3, "leave", "--agent", agent, "--timeout", "100ms")
        finally:
            server.shutdown()
            thread.join()


def test_info_shows_quorum(agent: Agent, capsys: Output) -> None:
    assert "1 of 1 expected members present\n" in run_ok(capsys, "info")
