"""Tests for broadcasts, queries and event streams of real agents, over HTTP and the CLI."""

import itertools
import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from coterie.agent.client import AgentProblemError, Client
from coterie.cli.demo.cluster import Agent
from coterie.cli.subcommands.messaging import format_stream_item, parse_tag_filter


def coterie(agent: Agent, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "coterie", arguments[0], "--agent", agent.http, *arguments[1:]]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


@contextmanager
def streamed(subcommand: str, agent: Agent, *options: str) -> Iterator[Iterator[str]]:
    """Run a streaming subcommand such as `monitor`, and yield its output lines.

    The subscription is known to be active only after the first line has arrived.
    """
    command = [sys.executable, "-u", "-m", "coterie", subcommand, "--agent", agent.http]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield iter(process.stdout)
        finally:
            process.kill()


@contextmanager
def repeated(send: Callable[[], None]) -> Iterator[None]:
    """Call `send` repeatedly in a thread, so that a late subscriber still gets events."""
    done = threading.Event()

    def run() -> None:
        while not done.wait(0.1):
            send()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def post(agent: Agent, path: str, **body: Any) -> dict[str, Any]:
    return agent.client.request("POST", "v1", path, body=json.dumps(body))


def test_broadcast_is_streamed_by_remote_agent(agents: list[Agent]) -> None:
    one, two = agents

    def send() -> None:
        post(one, "broadcast", topic="other", payload=0)
        post(one, "broadcast", topic="deploy", payload={"version": 7})

    with Client(two.http) as agent, repeated(send):
        found = next(agent.stream("v1", "broadcasts", topic="deploy"))
    assert found.pop("sequence") >= 2
    assert found == {
        "kind": "event", "origin": "one", "topic": "deploy", "payload": {"version": 7},
    }  # fmt: skip


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("broadcast", {}),
        ("broadcast", {"topic": ""}),
        ("broadcast", {"topic": 1}),
        ("broadcast", {"topic": "t", "more": 1}),
        ("broadcast", {"topic": "t", "payload": "x" * 70_000}),
        ("query", {"topic": "t", "timeout": 0}),
        ("query", {"topic": "t", "timeout": "soon"}),
        ("query", {"topic": "t", "timeout": [1]}),
        ("query", {"topic": "t", "timeout": 1e305}),
        ("query", {"topic": "t", "timeout": 10**400}),
        ("query", {"topic": "t", "relays": 9}),
        ("query", {"topic": "t", "relays": "many"}),
        ("query", {"topic": "t", "where": []}),
        ("query", {"topic": "t", "where": {"role": "web"}}),
        ("query", {"topic": "t", "where": {"names": "one"}}),
        ("query", {"topic": "t", "where": {"names": [1]}}),
        ("query", {"topic": "t", "where": {"tags": {"role": 1}}}),
    ],
)
def test_invalid_broadcast_or_query_returns_400(
    agents: list[Agent], path: str, body: dict[str, Any]
) -> None:
    with pytest.raises(AgentProblemError) as caught:
        post(agents[0], path, **body)
    assert caught.value.status == 400


def test_query_without_responders_returns_immediately(agents: list[Agent]) -> None:
    assert post(agents[0], "query", topic="load", timeout=60) == {"answers": [], "silent": []}
    done = coterie(agents[0], "query", "load", "--where", "role=web", "--node", "one")
    assert (done.returncode, done.stdout) == (1, "NAME  ANSWER\n")
    assert done.stderr.startswith("coterie: no answer to the query 'load'")


def test_events_command_streams_only_membership_events(agents: list[Agent]) -> None:
    one, two = agents
    changes = itertools.count()

    def send() -> None:
        post(one, "broadcast", topic="deploy")
        body = json.dumps({"changed": str(next(changes))})
        one.client.request("PUT", "v1", "tags", body=body)

    with (
        streamed("events", two) as text,
        streamed("events", two, "-o", "json") as lines,
        repeated(send),
    ):
        assert next(text) == f"MemberUpdated one {one.gossip}\n"
        found: list[dict[str, Any]] = [json.loads(next(lines)) for _ in range(3)]
    assert [(event["kind"], event["event"]) for event in found] == [("member", "MemberUpdated")] * 3
    members = two.client.get("v1", "members")["members"]
    assert found[0]["member"].keys() == members[0].keys()
    first, *_, last = (int(event["member"]["tags"]["changed"]) for event in found)
    assert first < last


def test_monitor_streams_membership_events_logs_and_broadcasts(agents: list[Agent]) -> None:
    one, two = agents

    def send() -> None:
        sent = coterie(one, "event", "deploy", '{"v": 1}', "--json")
        assert (sent.returncode, sent.stdout, sent.stderr) == (0, "", "")

    def send_control_characters() -> None:
        post(one, "broadcast", topic="deploy\n\x1b[2J", payload="\x9b2J")

    with streamed("monitor", two) as text, repeated(send_control_characters):
        assert next(text) == 'event deploy\\n\\x1b[2J from one: "\\x9b2J"\n'
    with streamed("monitor", two, "-o", "json") as lines:
        with repeated(send):
            seen: list[dict[str, Any]] = [json.loads(next(lines))]
        assert (seen[0]["kind"], seen[0]["payload"]) == ("event", {"v": 1})
        one.kill()
        while not {"log", "member"} <= {event["kind"] for event in seen}:
            seen.append(json.loads(next(lines)))
    member = next(event for event in seen if event["kind"] == "member")
    assert (member["event"], member["member"]["name"]) == ("MemberSuspected", "one")


def test_monitor_formats_each_event_kind_as_text() -> None:
    address = {"name": "one", "address": "127.0.0.1:1"}
    assert format_stream_item({"kind": "member", "event": "MemberFailed", "member": address}) == (
        "MemberFailed one 127.0.0.1:1"
    )
    event = {"kind": "event", "topic": "t", "origin": "one", "payload": "x", "sequence": 1}
    assert format_stream_item(event) == 'event t from one: "x"'
    assert (
        format_stream_item({"kind": "lost", "origin": "one", "missed": 3})
        == "3 events from one were lost"
    )
    assert (
        format_stream_item({"kind": "lagged", "missed": 3})
        == "3 lines were dropped: the client fell behind"
    )
    assert format_stream_item({"kind": "log", "level": "INFO", "message": "left"}) == "INFO left"


def test_tag_conditions_are_parsed() -> None:
    assert parse_tag_filter("role=web=1") == ("tags", "role", "web=1")
    assert parse_tag_filter("role~web*") == ("patterns", "role", "web*")
    for text in ("role", "=web", "~", ""):
        with pytest.raises(Exception, match="TAG=TEXT or TAG~PATTERN"):
            parse_tag_filter(text)
