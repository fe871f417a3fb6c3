"""Secrets that change while agents run, and agents that are thrown out: by command and HTTP."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.agent.client import AgentProblemError
from coterie.cli.command import main
from coterie.cli.demo.cluster import Agent, Cluster
from coterie.node.key_derivation import new_secret
from tests.node.waiting import until

pytestmark = pytest.mark.slow

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def started() -> Iterator[list[Agent]]:
    cluster = Cluster("abc")
    first, *others = cluster.agents
    try:
        start(first)
        for agent in others:
            agent.start(join=[first.gossip])
        until(lambda: all(agent.is_ready() for agent in others))
        until(
            lambda: all(states(agent) == dict.fromkeys("abc", "alive") for agent in cluster.agents)
        )
        yield cluster.agents
    finally:
        for agent in cluster.agents:
            agent.kill()
        cluster.close(keep_logs=False)


@pytest.fixture
def agents(started: list[Agent]) -> list[Agent]:
    """Three agents with one new secret, which all have in their settings."""
    first, settings = started[0], started[0].directory / "secret"
    former = keys(first)
    saved(settings)
    first.client.request("POST", "v1", "keys", body=json.dumps({"secret": settings.read_text()}))
    for agent in started:
        hang_up(agent)
    until(lambda: keys(first)[-1]["settings"] == ["a", "b", "c"])
    for key in former:
        first.client.request("DELETE", "v1", "keys", key["id"])
    return started


@pytest.fixture
def run(agents: list[Agent], capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command at the first agent."""

    def done(*words: str) -> tuple[int, str, str]:
        code = main([*words, "--agent", agents[0].http])
        out, err = capsys.readouterr()
        return code, out.strip(), err.strip()

    return done


def start(agent: Agent, join: str = "") -> None:
    agent.start(join=[join] if join else [])
    until(agent.is_ready)


def again(agent: Agent, join: str) -> None:
    """Restart it, with what the file of the secret has now."""
    agent.kill()
    start(agent, join)


def hang_up(agent: Agent) -> None:
    """Have it read its settings again."""
    assert agent.pid is not None
    os.kill(agent.pid, signal.SIGHUP)


def states(agent: Agent) -> dict[str, str]:
    view = agent.view()
    return {} if view is None else {**view.states}


def keys(agent: Agent) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = agent.client.get("v1", "keys")["keys"]
    return found


def saved(path: Path) -> str:
    """Put a new secret into a file, and return the path."""
    path.write_text(new_secret())
    path.chmod(0o600)
    return str(path)


def test_a_secret_is_replaced_while_agents_run(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, b, c = agents
    settings = a.directory / "secret"
    (old,) = keys(a)
    everyone = ["a", "b", "c"]
    assert old == {"id": old["id"], "members": everyone, "settings": everyone}

    # The settings come first by mistake, which the log tells.
    new = saved(tmp_path / "new")
    settings.write_text((tmp_path / "new").read_text())
    hang_up(b)
    until(lambda: "first coterie keys add FILE" in b.log.read_text())
    assert keys(a) == [{**old, "settings": ["a", "c"]}]

    code, id_, _ = run("keys", "add", new)
    assert (code, id_) == (0, keys(c)[1]["id"])
    assert run("keys", "add", new) == (0, id_, "")
    assert keys(c) == [
        {**old, "settings": ["a", "c"]},
        {"id": id_, "members": everyone, "settings": ["b"]},
    ]
    code, _, said = run("keys", "remove", old["id"])
    assert (code, said.partition(";")[0]) == (1, "coterie: these have it in their settings: a, c")
    again(c, a.gossip)
    until(lambda: keys(a)[1]["settings"] == ["b", "c"])
    assert run("keys", "remove", old["id"], "--force") == (0, "", "")

    # With its data directory, an agent needs no new setting, but is told of it: only then.
    hint = "put that into `secret_file` before the next start"
    until(lambda: hint in a.log.read_text())
    assert hint not in b.log.read_text()
    settings.write_text((tmp_path / "new").read_text())
    for agent in agents:
        assert keys(agent) == [{"id": id_, "members": everyone, "settings": ["b", "c"]}]
    assert all(new not in agent.log.read_text() for agent in agents)


def test_a_member_with_a_removed_secret_starts_with_its_keyring(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, b, _ = agents
    settings = a.directory / "secret"
    former = settings.read_text()
    (old,) = keys(a)
    hint = "put that into `secret_file` before the next start"
    told = b.log.read_text().count(hint)
    b.kill()  # it misses all of the change
    until(lambda: states(a)["b"] == "failed")
    new = saved(tmp_path / "new")
    assert run("keys", "add", new)[0] == 0
    assert run("keys", "remove", old["id"], "--force")[0] == 0
    start(b, a.gossip)
    until(lambda: states(b) == dict.fromkeys("abc", "alive"))
    until(lambda: keys(b) == keys(a))
    until(lambda: b.log.read_text().count(hint) == told + 1)
    again(b, a.gossip)
    until(lambda: b.log.read_text().count(hint) == told + 2)

    # Another secret is that of another cluster, and the former one leads back.
    saved(settings)
    again(b, a.gossip)
    assert states(b).get("a") != "alive"
    assert keys(b)[0]["members"] == ["b"]
    settings.write_text(former)
    again(b, a.gossip)
    until(lambda: states(b) == dict.fromkeys("abc", "alive"))


def test_wrong_changes_say_what_to_do_instead(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, secret, new = agents[0], str(agents[0].directory / "secret"), saved(tmp_path / "new")
    before = keys(a)
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "bytes").write_bytes(b"\xff\xfe\x00" * 9)
    known = before[0]["id"]
    for words, expected in (
        (["keys", "add", f"{tmp_path}/missing"], "No such file"),
        (["keys", "add", f"{tmp_path}/empty"], "is empty; try: coterie keygen > FILE"),
        (["keys", "add", f"{tmp_path}/bytes"], "is not text; try: coterie keygen > FILE"),
        (["keys", "remove", "zz"], "no valid secret has the id 'zz'; try: coterie keys list"),
        (["keys", "remove", known], "the only secret; try: first coterie keys add FILE"),
        (["keys", "remove", known, "--force"], "the only secret; try: first coterie keys add"),
        (["expel", "d", "--secret-file", new], "no member 'd'; try: coterie members"),
        (["expel", "a", "--secret-file", new], "expel itself; try: the same at another member"),
        (["expel", "b", "--secret-file", secret], "valid already: the expelled may know it; try:"),
    ):
        code, out, err = run(*words)
        assert code
        assert not out
        assert expected in err
        assert "\n" not in err
    for method, path, body in (
        ("POST", "keys", '{"secret": " "}'),
        ("DELETE", "keys/zz", None),
        ("POST", "members/expel", '{"names": ["d"], "secret": "another one"}'),
    ):
        with pytest.raises(AgentProblemError) as problem:
            a.client.request(method, "v1", *path.split("/"), body=body)
        assert problem.value.status == 409
    assert [keys(agent) for agent in agents] == [before] * 3


def test_a_change_that_takes_too_long_goes_on(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, _, c = agents
    assert c.pid is not None
    os.kill(c.pid, signal.SIGSTOP)
    try:
        code, _, said = run("keys", "add", saved(tmp_path / "new"), "--timeout", "100ms")
    finally:
        os.kill(c.pid, signal.SIGCONT)
    assert code == 1
    assert said.endswith("not known to hold it: c; the change stays, and goes on spreading")
    until(lambda: [key["members"] for key in keys(a)] == [["a", "b", "c"]] * 2)


def test_an_expelled_agent_stays_out(agents: list[Agent], run: Run, tmp_path: Path) -> None:
    # The last test here, since no way leads back.
    a, b, c = agents
    settings = a.directory / "secret"
    new = saved(tmp_path / "new")
    expel = "expel", "c", "--secret-file", new
    code, _, said = run(*expel)
    assert (code, said.partition(";")[0]) == (1, "coterie: these are on the same machine: a, b")
    assert run(*expel, "--force") == (0, "", "")
    for words in ("keys", "add", str(settings)), ("expel", "b", "--secret-file", str(settings)):
        code, _, said = run(*words)
        assert code == 1
        assert said.endswith("; try: coterie keygen > new-secret, and that file")
    (key,) = keys(b)
    assert key["members"] == ["a", "b"]
    assert states(a) == states(b) == {"a": "alive", "b": "alive", "c": "left"}
    assert key["id"] not in str(keys(c))
    c.client.request("PUT", "v1", "maps", "m", "from c", body="1")
    b.client.request("PUT", "v1", "maps", "m", "from b", body="1")
    until(lambda: a.client.get("v1", "maps", "m")["value"] == {"from b": 1})
    again(c, a.gossip)
    until(lambda: "cannot read what this node sends" in c.log.read_text())
    assert states(a)["c"] == "left"

    settings.write_text((tmp_path / "new").read_text())
    again(b, a.gossip)
    until(lambda: states(b).get("a") == "alive")
