"""The verbs members, info, digest and wait."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock

import pytest

from coterie.agent.client import AgentProblemError, Client
from coterie.cli.demo.cluster import Agent
from coterie.cli.subcommands import cluster
from coterie.cli.subcommands.cluster import condition
from tests.cli.running import Output, failing, printed


def test_members_info_and_digest(agent: Agent, capsys: Output) -> None:
    header, row = printed(capsys, "members").splitlines()
    assert header.split()[:3] == ["NAME", "ADDRESS", "STATE"]
    assert row.split()[:3] == ["solo", agent.gossip, "alive"]
    (member,) = json.loads(printed(capsys, "members", "-o", "json"))["members"]
    assert member["name"] == "solo"
    assert "solo" in printed(capsys, "info")
    status = json.loads(printed(capsys, "info", "-o", "json"))
    assert printed(capsys, "digest") == status["digest"] + "\n"
    assert json.loads(printed(capsys, "digest", "-o", "json")) == {"digest": status["digest"]}


def test_wait(agent: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch) -> None:
    for holds in "members=1", "members=1+", "members=0+", "converged", "ready", "state:solo=alive":
        assert printed(capsys, "wait", "--for", holds) == ""
    line = failing(capsys, 1, "wait", "--for", "members=2", "--timeout", "50ms")
    assert "members=2 did not hold" in line
    failing(capsys, 1, "wait", "--for", "members=0", "--timeout", "50ms")
    problem = AgentProblemError(503, {"detail": "no other member has answered yet"})
    with monkeypatch.context() as patch:
        patch.setattr(Client, "get", Mock(side_effect=problem))
        line = failing(capsys, 1, "wait", "--for", "ready", "--timeout", "0s")
    assert "ready did not hold" in line
    failing(capsys, 1, "wait", "--for", "members=2+", "--timeout", "50ms")
    failing(capsys, 1, "wait", "--for", "state:other=failed", "--timeout", "0s")


def test_a_condition_keeps_its_spelling_for_the_message() -> None:
    assert condition("members=3")[0] == "members=3"
    assert condition("state:web=1=failed")[0] == "state:web=1=failed"


class Slow(BaseHTTPRequestHandler):
    """An agent that takes half a second to leave, for which its `handover` leaves time."""

    def do_GET(self) -> None:
        self.tell(b'{"handover": 5.0}')

    def do_POST(self) -> None:
        time.sleep(0.5)
        self.tell(b'{"name": "slow"}')

    def tell(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def test_leave_waits_as_long_as_the_handover_may_take(
    capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "LEAVE_TIMEOUT", 0.2)
    with HTTPServer(("127.0.0.1", 0), Slow) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            agent = f"127.0.0.1:{server.server_port}"
            assert printed(capsys, "leave", "--agent", agent) == "slow has left\n"
            failing(capsys, 3, "leave", "--agent", agent, "--timeout", "100ms")
        finally:
            server.shutdown()
            thread.join()


def test_info_shows_the_quorum(agent: Agent, capsys: Output) -> None:
    assert "1 of 1 are there\n" in printed(capsys, "info")
