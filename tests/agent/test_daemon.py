"""End-to-end tests with real agent processes on loopback: joining, replication, failure,
leaving.
"""

import json
import os
import random
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

import pytest

from coterie.agent.client import AgentProblemError, Client
from coterie.cli.demo.cluster import Agent
from coterie.node.configuration.settings import HostName
from tests.agent.clusters import Cluster, ready_agents
from tests.waiting import until

Launch = Callable[..., list[Agent]]


@pytest.fixture
def launch() -> Iterator[Launch]:
    """Yield a function that starts a cluster with a new secret. Agents join via the first agent."""
    with ExitStack() as stack:

        def start(*names: str, join: Sequence[str] = ()) -> list[Agent]:
            cluster = Cluster(names)
            stack.callback(cluster.close, keep_logs=False)
            first, *others = cluster.agents
            first.start(join=join)
            until(first.is_ready)
            for agent in others:
                agent.start(join=[first.gossip])
            for agent in others:
                until(agent.is_ready)
            return cluster.agents

        yield start


@pytest.fixture(scope="module")
def three() -> Iterator[list[Agent]]:
    with ready_agents("abc") as agents:
        yield agents


def dropped(agent: Agent) -> int:
    """Return the number of datagrams that `agent` has dropped."""
    view = agent.view()
    return 0 if view is None else sum(view.statistics["dropped"].values())


def states(agent: Agent) -> dict[str, str]:
    """Return the member states that `agent` sees, or an empty dict if it is unreachable."""
    view = agent.view()
    return {} if view is None else dict(view.states)


def digest(agent: Agent) -> str:
    return str(agent.client.get("v1", "digest")["digest"])


def all_alive(agents: Sequence[Agent]) -> Callable[[], bool]:
    expected = {agent.name: "alive" for agent in agents}
    return lambda: all(states(agent) == expected for agent in agents)


def test_writes_replicate_to_all_agents(three: list[Agent]) -> None:
    agents = three
    for index, agent in enumerate(agents, 1):
        agent.client.request("POST", "v1", "counters", "n", body=f'{{"increment": {index}}}')
        agent.client.request("PUT", "v1", "sets", "online", agent.name)
        agent.client.request("PUT", "v1", "maps", "config", agent.name, body=str(index))
    until(lambda: len({digest(agent) for agent in agents}) == 1)
    until(lambda: all(agent.client.get("v1", "status")["converged"] for agent in agents))
    for agent in agents:
        assert agent.client.get("v1", "counters", "n")["value"] == 6
        assert sorted(agent.client.get("v1", "sets", "online")["value"]) == ["a", "b", "c"]
        assert agent.client.get("v1", "maps", "config")["value"] == {"a": 1, "b": 2, "c": 3}


def test_write_with_acks_all_is_on_every_agent_when_it_returns(three: list[Agent]) -> None:
    query = {"acks": "all", "timeout": "20s"}
    three[0].client.request("PUT", "v1", "sets", "acknowledged", "alice", query=query)
    for agent in three:
        assert agent.client.get("v1", "sets", "acknowledged")["value"] == ["alice"]


def test_agent_with_wrong_secret_cannot_join_or_write(three: list[Agent], launch: Launch) -> None:
    agents = three
    agents[0].client.request("PUT", "v1", "sets", "ours", "alice")
    until(lambda: len({digest(agent) for agent in agents}) == 1)
    before = digest(agents[0])
    (outsider,) = launch("stranger", join=[agent.gossip for agent in agents])
    outsider.client.request("PUT", "v1", "sets", "online", "mallory")

    # Wait until several join requests have been rejected. Otherwise the outsider's absence would
    # prove nothing.
    until(lambda: all(dropped(agent) >= 3 for agent in agents))
    for agent in agents:
        assert states(agent) == {"a": "alive", "b": "alive", "c": "alive"}
        assert digest(agent) == before
    assert states(outsider) == {"stranger": "alive"}
    for path in (["v1", "sets", "online"], ["readyz"]):
        with pytest.raises(AgentProblemError, match="cannot read what this member sends"):
            outsider.client.get(*path)


def test_invalid_datagrams_are_counted_and_ignored(three: list[Agent]) -> None:
    agents = three
    before, counted = digest(agents[0]), dropped(agents[0])
    noise = random.Random(7)
    garbage = [b"", b"\x00", *(noise.randbytes(2**size) for size in range(1, 16))]
    host, port = agents[0].gossip.split(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outsider:
        for datagram in garbage:
            outsider.sendto(datagram, (host, int(port)))
    until(lambda: dropped(agents[0]) == counted + len(garbage))
    assert digest(agents[0]) == before
    assert states(agents[0]) == {"a": "alive", "b": "alive", "c": "alive"}


def test_killed_agent_is_declared_failed(three: list[Agent]) -> None:
    # This must be the last test that uses the shared cluster.
    victim, *others = three
    victim.kill()
    seen = {"a": "failed", "b": "alive", "c": "alive"}
    until(lambda: all(states(agent) == seen for agent in others))


def test_signal_or_http_leave_exits_gracefully_with_status_0(launch: Launch) -> None:
    agents = launch("a", "b", "c", "d")
    until(all_alive(agents))
    first, *leaving = agents
    for agent, number in zip(leaving, (signal.SIGTERM, signal.SIGINT), strict=False):
        assert agent.pid is not None
        os.kill(agent.pid, number)
    assert leaving[2].client.request("POST", "v1", "leave")["name"] == "d"
    until(lambda: states(first) == {"a": "alive", "b": "left", "c": "left", "d": "left"})
    until(lambda: None not in [agent.exit_code() for agent in leaving])
    assert [agent.exit_code() for agent in leaving] == [0, 0, 0]


BLOCKED_IMPORT_PROGRAM = """
import sys
from coterie.cli.command import main

class Finder:
    def find_spec(name, path, target):
        if name.startswith("starlette."):
            sys.stdin.read()

sys.meta_path.insert(0, Finder)
sys.exit(main(["agent", "--dev", "--http", "127.0.0.1:0"]))
"""


def test_node_starts_before_http_server_is_imported():
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-P", "-c", BLOCKED_IMPORT_PROGRAM], **pipes) as agent:
        try:
            assert any("ready: " in line for line in agent.stderr)
            # Closing stdin unblocks the import.
            agent.stdin.close()
            agent.terminate()
            assert "left" in agent.stderr.read()
            assert agent.wait(20) == 0
        finally:
            agent.kill()


def test_automatically_named_agents_log_their_final_names() -> None:
    command = [sys.executable, "-P", "-m", "coterie", "agent", "--profile", "local"]
    command += ["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir", ":memory:"]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")}
    names, join = list[str](), list[str]()
    with ExitStack() as stack:
        for _ in range(2):
            options = {"stderr": subprocess.PIPE, "text": True, "env": environment}
            agent = stack.enter_context(subprocess.Popen([*command, *join], **options))
            stack.callback(agent.terminate)
            assert agent.stderr is not None
            ready = next(line for line in agent.stderr if "ready: " in line)
            fields = dict(part.split("=", 1) for part in ready.split() if "=" in part)
            names.append(fields["name"])
            with Client(fields["http"]) as client:
                assert client.get("v1", "status")["name"] == fields["name"]
            join = ["--join", fields["gossip"]]
    host = HostName.own()
    assert names == [host, f"{host}-2"]


@pytest.mark.parametrize(
    ("number", "message", "code"), [(signal.SIGTERM, "has left", 0), (signal.SIGKILL, "cut off", 3)]
)
def test_monitor_distinguishes_leave_from_crash(
    launch: Launch, number: int, message: str, code: int
) -> None:
    (agent,) = launch("a")
    command = [sys.executable, "-u", "-m", "coterie", "monitor", "--agent", agent.http]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as watch:
        body = '{"topic": "are you there"}'
        assert watch.stdout is not None
        while not select.select([watch.stdout], [], [], 0.1)[0]:
            agent.client.request("POST", "v1", "broadcast", body=body)
        assert agent.pid is not None
        os.kill(agent.pid, number)
        assert message in watch.communicate(timeout=60)[1]
        assert watch.returncode == code


def test_restarted_agent_rejoins_with_its_data(launch: Launch) -> None:
    agents = launch("a", "b")
    until(all_alive(agents))
    agents[1].client.request("PUT", "v1", "sets", "online", "alice")
    until(lambda: digest(agents[0]) == digest(agents[1]))
    agents[1].kill()
    agents[0].client.request("PUT", "v1", "sets", "online", "bob")
    agents[1].start(join=[agents[0].gossip])
    until(agents[1].is_ready)
    until(all_alive(agents))
    until(lambda: digest(agents[0]) == digest(agents[1]))
    assert sorted(agents[1].client.get("v1", "sets", "online")["value"]) == ["alice", "bob"]


def test_join_request_connects_two_separate_agents(launch: Launch) -> None:
    (one,) = launch("a")
    cluster = Cluster(["b"])
    try:
        (cluster.directory / "secret").write_bytes((one.directory / "secret").read_bytes())
        other = cluster.agents[0]
        other.start(join=[])
        until(other.is_ready)
        assert states(other) == {"b": "alive"}
        body = f'{{"addresses": ["{one.gossip}"]}}'
        other.client.request("POST", "v1", "members", "join", body=body)
        until(all_alive([one, other]))
    finally:
        cluster.close(keep_logs=False)


def test_every_line_of_json_log_is_an_object() -> None:
    """This includes the error that the agent prints before it exits because its port is in use."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        command = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--log-format", "json"]
        done = subprocess.run(
            [*command, "--http", f"127.0.0.1:{port}"],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert done.returncode == 4
    *_, last = [json.loads(line) for line in done.stderr.splitlines()]
    assert last["event"] == "other"
    assert f"cannot serve HTTP on 127.0.0.1:{port}" in last["message"]
    with subprocess.Popen(
        [*command, "--http", "127.0.0.1:0"], stderr=subprocess.PIPE, text=True
    ) as agent:
        assert agent.stderr is not None
        events = []
        for line in agent.stderr:
            events.append(json.loads(line)["event"])
            if events[-1] == "agent.ready":
                agent.terminate()
        assert agent.wait(20) == 0
    assert events[0] == "agent.listening"
    assert events[-3:] == ["agent.signalled", "agent.leaving", "agent.left"]
