"""One `Client` with default settings serves the threads, children and streams of a program."""

import json
import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread

import pytest

from coterie.agent import client as client_module
from coterie.agent.client import AgentProblemError, AgentSilentError, AgentUnreachableError, Client
from tests.agent.clusters import ready_agents
from tests.agent.http.calling import http_request
from tests.agent.mock_servers import url
from tests.cli.running import run_failing
from tests.waiting import until

FORKING_PROGRAM = """
import os, sys
from coterie.agent.client import AgentUnreachableError, Client

client = Client(sys.argv[1])
hold = client.hold("v1", "leaders", "forks")
next(hold)
client.request("PUT", "v1", "maps", "forks", body='{"a": "a", "b": "b", "c": "c"}')
for key in "abc":
    if os.fork() == 0:
        assert all(client.get("v1", "maps", "forks", key)["value"] == key for _ in range(100))
        try:
            next(hold)
        except AgentUnreachableError:
            client.close()
            sys.exit(0)
        sys.exit(1)
statuses = [os.wait()[1] for _ in "abc"]
if os.fork() == 0:
    print(statuses, flush=True)
sys.stdin.read()
"""

GEVENT_PROGRAM = """
import os, sys
from gevent import monkey
if sys.argv[2] == "parent":
    monkey.patch_all()
from coterie.agent.client import Client

client = Client(sys.argv[1], timeout=30)
client.get("v1", "status")
if os.fork() == 0:
    if sys.argv[2] == "child":
        monkey.patch_all(ssl=False)
    client.get("v1", "status")
    client.close()
    sys.exit(0)
assert os.wait()[1] == 0
client.get("v1", "status")
"""


def has_leader(agent, name):
    return http_request(agent, "GET", f"/v1/leaders/{name}")[0] == 200


def test_threads_get_their_own_responses(agent):
    keys = list("abcd")
    with Client(agent.http) as client, ThreadPoolExecutor(4) as threads:
        client.request("PUT", "v1", "maps", "threads", body=json.dumps({key: key for key in keys}))
        values = threads.map(lambda key: client.get("v1", "maps", "threads", key), keys * 100)
        assert [content["value"] for content in values] == keys * 100


def test_children_get_their_own_responses_and_neither_end_nor_prolong_a_hold(agent):
    command = [sys.executable, "-c", FORKING_PROGRAM, agent.http]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"[0, 0, 0]\n"
        assert has_leader(agent, "forks")
        parent.kill()
        until(lambda: not has_leader(agent, "forks"))


@pytest.mark.needs_packages("gevent")
@pytest.mark.parametrize("patcher", ["parent", "child"])
def test_forked_client_works_under_gevent(agent, patcher):
    command = [sys.executable, "-c", GEVENT_PROGRAM, agent.http, patcher]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_close_ends_a_hold_that_another_thread_reads(agent):
    with ThreadPoolExecutor(1) as threads:
        with Client(agent.http) as client:
            hold = client.hold("v1", "leaders", "closed")
            assert next(hold)["kind"] == "leading"
            rest = threads.submit(list, hold)
            assert client.get("v1", "leaders", "closed")["term"]
        assert rest.result(timeout=5) == []
    until(lambda: not has_leader(agent, "closed"))


def test_explicit_timeout_applies_to_a_stream(agent):
    with (
        Client(agent.http, timeout=0.2) as client,
        pytest.raises(AgentSilentError, match=r"0\.2 s"),
    ):
        next(client.stream("v1", "events"))


def test_default_stream_raises_without_a_keep_alive(agent, monkeypatch):
    monkeypatch.setattr(client_module, "STREAM_TIMEOUT_SECONDS", 0.2)
    with Client(agent.http) as client, pytest.raises(AgentSilentError, match=r"0\.2 s"):
        next(client.stream("v1", "events"))


@pytest.mark.parametrize(
    ("request_line", "query", "body", "seconds"),
    [
        ("GET v1/maps/m", {}, None, 0),
        ("PUT v1/maps/m", {"acks": "2"}, "{}", 10),
        ("PUT v1/leaders/a/b", {"timeout": "2m"}, None, 120),
        ("POST v1/query", {}, '{"timeout": 40}', 40),
        ("POST v1/query", {}, "[]", 5),
        ("POST v1/erase", {}, "{}", 60),
        ("DELETE v1/names/m", {}, None, 610),
        ("DELETE v1/maps/m", {"acks": "2", "timeout": "5s"}, None, 605),
        ("DELETE v1/maps/m/key", {}, None, 10),
        ("POST v1/members/expel", {}, "{}", 30),
    ],
)
def test_client_knows_how_long_the_agent_waits(request_line, query, body, seconds):
    method, path = request_line.split()
    assert client_module._agent_wait_seconds(method, path.split("/"), query, body) == seconds


def test_only_a_sent_write_has_an_unknown_outcome(capsys):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = "--agent", url(silent), "--timeout", "100ms"
        assert "is unknown" in run_failing(capsys, 3, *options, "counter", "increment", "c")
        assert "cannot reach" in run_failing(capsys, 3, *options, "counter", "get", "c")
    assert "cannot reach" in run_failing(capsys, 3, *options, "counter", "increment", "c")


def test_example_in_the_manual_runs(agent, capsys):
    page = (Path(__file__).parents[2] / "docs/reference/http.md").read_text()
    code, output = re.findall(
        r"```text\n(.*?)```", page.partition("## Python client")[2], re.DOTALL
    )
    exec(code.replace("http://127.0.0.1:7848", agent.http), {})
    assert capsys.readouterr().out == output


class Subscriber:
    """Reads a stream in a thread, and queues its events and the error that ends it."""

    def __init__(self, stream):
        self.items = SimpleQueue()
        Thread(target=self._read, args=(stream,), daemon=True).start()

    def _read(self, stream):
        try:
            for event in stream:
                self.items.put(str(event))
        except AgentUnreachableError as error:
            self.items.put(f"broken: {error}")

    def has_received(self, text):
        while not self.items.empty():
            item = self.items.get()
            if text in item:
                return True
            assert not item.startswith("broken")
        return False


def open_streams(client):
    streams = [
        client.stream("v1", "events"),
        client.stream("v1", "monitor"),
        client.stream("v1", "broadcasts"),
        client.stream("v1", "watch", name="news"),
        client.stream("v1", "presence", "room", watch="true"),
        client.stream("v1", "services", watch="true"),
        client.stream("v1", "services", "web", watch="true"),
    ]
    return list(map(Subscriber, streams))


def announce(client, subscribers, word):
    """Cause an event with `word` on every kind of stream, until all `subscribers` have it."""
    waiting = list(subscribers)
    attempts = iter(range(10**6))

    def has_arrived():
        client.request("PUT", "v1", "tags", body=json.dumps({word: str(next(attempts))}))
        client.request("POST", "v1", "broadcast", body=json.dumps({"topic": word}))
        client.request("PUT", "v1", "sets", "news", word)
        client.request("PUT", "v1", "presence", "room", word, query={"ttl": "1h"})
        client.request("PUT", "v1", "services", "web", word, body="{}")
        client.request("PUT", "v1", "services", word, f"{word}-1", body="{}")
        waiting[:] = [each for each in waiting if not each.has_received(word)]
        return not waiting

    until(has_arrived)


def test_every_stream_survives_a_quiet_period_and_recovers_from_a_restart(agent_packages):
    with (
        ready_agents(["one", "two"]) as (agent, other),
        Client(agent.http) as client,
        ExitStack() as stack,
    ):

        def follow(words):
            command = [sys.executable, "-m", "coterie", "--agent", agent.http, *words.split()]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return Subscriber(process.stdout)

        commands = list(
            map(
                follow,
                [
                    "events -o json",
                    "monitor",
                    "watch news",
                    "services watch web",
                    "presence watch room",
                ],
            )
        )
        lobby = follow("presence watch lobby")
        holds = [
            Subscriber(client.hold("v1", "leaders", "jobs")),
            Subscriber(client.hold("v1", "presence", "lobby", "ann")),
        ]
        streams = open_streams(client)
        announce(other.client, streams + commands, "first")
        until(lambda: lobby.has_received("arrived ann"))

        # This wait is the quiet period. It exceeds the keep-alive interval and a request's timeout.
        with pytest.raises(AgentProblemError) as caught:
            client.request("PUT", "v1", "sets", "s", "x", query={"acks": "3", "timeout": "11s"})
        assert caught.value.status == 503
        announce(other.client, streams + commands, "second")
        assert has_leader(agent, "jobs")

        agent.kill()
        for subscriber in streams + holds:
            until(partial(subscriber.has_received, "broken"))
        agent.start(join=[other.gossip])
        until(agent.is_ready)
        until(lambda: http_request(agent, "GET", "/readyz")[0] == 200)
        announce(other.client, open_streams(client) + commands, "third")
        until(lambda: lobby.has_received("departed ann"))
