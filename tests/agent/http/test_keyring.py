"""Tests for rotating secrets and expelling members in a running cluster, via the CLI and HTTP."""

import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.agent.client import AgentProblemError
from coterie.cli.command import main
from coterie.cli.demo.cluster import Agent
from coterie.node.configuration.key_derivation import new_secret
from tests.agent.clusters import Cluster
from tests.waiting import until

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def cluster_agents() -> Iterator[list[Agent]]:
    cluster = Cluster("abc")
    first, *others = cluster.agents
    # Agents follow their secret file, so each needs its own for their settings to differ.
    for agent in cluster.agents:
        shared, agent.directory = agent.directory, agent.directory / f"{agent.name}-files"
        agent.directory.mkdir()
        shutil.copy(shared / "secret", agent.directory)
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
def agents(cluster_agents: list[Agent]) -> list[Agent]:
    """Return the three agents after rotating to a new secret that all of them have configured."""
    first, secret_file = cluster_agents[0], cluster_agents[0].directory / "secret"
    previous = keys(first)
    write_new_secret(secret_file)
    first.client.request("POST", "v1", "keys", body=json.dumps({"secret": secret_file.read_text()}))
    for agent in cluster_agents[1:]:
        shutil.copy(secret_file, agent.directory)
    for agent in cluster_agents:
        send_sighup(agent)
    until(lambda: keys(first)[-1]["settings"] == ["a", "b", "c"])
    for key in previous:
        first.client.request("DELETE", "v1", "keys", key["id"])
    return cluster_agents


@pytest.fixture
def run(agents: list[Agent], capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a CLI command against the first agent."""

    def run_command(*arguments: str) -> tuple[int, str, str]:
        code = main([*arguments, "--agent", agents[0].http])
        out, err = capsys.readouterr()
        return code, out.strip(), err.strip()

    return run_command


def start(agent: Agent, join: str = "") -> None:
    agent.start(join=[join] if join else [])
    until(agent.is_ready)


def restart(agent: Agent, join: str) -> None:
    """Restart `agent` with the current contents of the secret file."""
    agent.kill()
    start(agent, join)


def send_sighup(agent: Agent) -> None:
    """Make `agent` reload its configuration."""
    assert agent.pid is not None
    os.kill(agent.pid, signal.SIGHUP)


def states(agent: Agent) -> dict[str, str]:
    view = agent.view()
    return {} if view is None else {**view.states}


def keys(agent: Agent) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = agent.client.get("v1", "keys")["keys"]
    return found


def write_new_secret(path: Path) -> str:
    """Write a new secret to `path`, and return the path as a string."""
    path.write_text(new_secret())
    path.chmod(0o600)
    return str(path)


def test_secret_is_rotated_without_downtime(agents: list[Agent], run: Run, tmp_path: Path) -> None:
    a, b, c = agents
    secret_file = a.directory / "secret"
    (old,) = keys(a)
    everyone = ["a", "b", "c"]
    assert old == {"id": old["id"], "members": everyone, "settings": everyone}

    # The operator changes the secret file too early by mistake, and the agent logs a hint.
    new = write_new_secret(tmp_path / "new")
    shutil.copy(new, b.directory / "secret")
    send_sighup(b)
    until(lambda: "first run coterie keys add FILE" in b.log.read_text())
    assert keys(a) == [{**old, "settings": ["a", "c"]}]

    code, id_, _ = run("keys", "add", new)
    assert (code, id_) == (0, keys(c)[1]["id"])
    assert run("keys", "add", new) == (0, id_, "")
    assert keys(c) == [
        {**old, "settings": ["a", "c"]},
        {"id": id_, "members": everyone, "settings": ["b"]},
    ]
    code, _, stderr = run("keys", "remove", old["id"])
    assert (code, stderr.partition(";")[0]) == (
        4,
        "coterie: these members have it in their settings: a, c",
    )
    shutil.copy(new, c.directory / "secret")
    restart(c, a.gossip)
    until(lambda: keys(a)[1]["settings"] == ["b", "c"])
    assert run("keys", "remove", old["id"], "--force") == (0, "", "")

    # An agent with a data directory keeps working without the new setting, but logs a reminder. An
    # agent that already has the new setting does not.
    hint = "put a valid secret in `secret_file` before the next start"
    until(lambda: hint in a.log.read_text())
    assert hint not in b.log.read_text()
    for agent in agents:
        assert keys(agent) == [{"id": id_, "members": everyone, "settings": ["b", "c"]}]

    # An agent notices a changed secret file without a signal.
    shutil.copy(new, secret_file)
    until(lambda: keys(a)[0]["settings"] == everyone)
    assert all(new not in agent.log.read_text() for agent in agents)


def test_member_configured_with_removed_secret_rejoins_using_its_keyring(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, b, _ = agents
    secret_file = b.directory / "secret"
    previous = secret_file.read_text()
    (old,) = keys(a)
    hint = "put a valid secret in `secret_file` before the next start"
    hints_before = b.log.read_text().count(hint)
    # This agent misses the entire rotation.
    b.kill()
    until(lambda: states(a)["b"] == "failed")
    new = write_new_secret(tmp_path / "new")
    assert run("keys", "add", new)[0] == 0
    assert run("keys", "remove", old["id"], "--force")[0] == 0
    start(b, a.gossip)
    until(lambda: states(b) == dict.fromkeys("abc", "alive"))
    until(lambda: keys(b) == keys(a))
    until(lambda: b.log.read_text().count(hint) == hints_before + 1)
    restart(b, a.gossip)
    until(lambda: b.log.read_text().count(hint) == hints_before + 2)

    # An unknown secret means a different cluster. Restoring the previous secret rejoins this one.
    write_new_secret(secret_file)
    restart(b, a.gossip)
    assert states(b).get("a") != "alive"
    assert keys(b)[0]["members"] == ["b"]
    secret_file.write_text(previous)
    restart(b, a.gossip)
    until(lambda: states(b) == dict.fromkeys("abc", "alive"))


def test_invalid_keyring_changes_are_rejected_with_hints(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, secret, new = (
        agents[0],
        str(agents[0].directory / "secret"),
        write_new_secret(tmp_path / "new"),
    )
    before = keys(a)
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "bytes").write_bytes(b"\xff\xfe\x00" * 9)
    known = before[0]["id"]
    for arguments, expected in (
        (["keys", "add", f"{tmp_path}/missing"], "No such file"),
        (["keys", "add", f"{tmp_path}/empty"], "is empty; try: run coterie keygen > FILE"),
        (
            ["keys", "add", f"{tmp_path}/bytes"],
            "is not a text file; try: run `coterie keygen > FILE`",
        ),
        (["keys", "remove", "zz"], "no valid secret has the id 'zz'; try: run coterie keys list"),
        (["keys", "remove", known], "the only secret; try: first run coterie keys add FILE"),
        (["keys", "remove", known, "--force"], "the only secret; try: first run coterie keys add"),
        (["expel", "d", "--secret-file", new], "no member 'd'; try: run coterie members"),
        (["expel", "a", "--secret-file", new], "expel itself; try: repeat this on another member"),
        (
            ["expel", "b", "--secret-file", secret],
            "already valid: the expelled members may know it; try:",
        ),
    ):
        code, out, err = run(*arguments)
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


def test_keyring_change_keeps_propagating_after_timeout(
    agents: list[Agent], run: Run, tmp_path: Path
) -> None:
    a, _, c = agents
    assert c.pid is not None
    os.kill(c.pid, signal.SIGSTOP)
    try:
        code, _, stderr = run(
            "keys", "add", write_new_secret(tmp_path / "new"), "--timeout", "100ms"
        )
    finally:
        os.kill(c.pid, signal.SIGCONT)
    assert code == 4
    assert stderr.endswith(
        "not acknowledged by: c; the change is not rolled back and continues to propagate"
    )
    until(lambda: [key["members"] for key in keys(a)] == [["a", "b", "c"]] * 2)


def test_expelled_agent_cannot_rejoin(agents: list[Agent], run: Run, tmp_path: Path) -> None:
    # This must be the last test in the module, because an expulsion cannot be undone.
    a, b, c = agents
    secret_file = b.directory / "secret"
    new = write_new_secret(tmp_path / "new")
    expel = "expel", "c", "--secret-file", new
    code, _, stderr = run(*expel)
    assert (code, stderr.partition(";")[0]) == (
        4,
        "coterie: these members are on the same host: a, b",
    )
    assert run(*expel, "--force") == (0, "", "")
    for arguments in (
        ("keys", "add", str(secret_file)),
        ("expel", "b", "--secret-file", str(secret_file)),
    ):
        code, _, stderr = run(*arguments)
        assert code == 4
        assert stderr.endswith("; try: run coterie keygen > new-secret, and use that file")
    (key,) = keys(b)
    assert key["members"] == ["a", "b"]
    assert states(a) == states(b) == {"a": "alive", "b": "alive", "c": "left"}
    assert key["id"] not in str(keys(c))
    c.client.request("PUT", "v1", "maps", "m", "from c", body="1")
    b.client.request("PUT", "v1", "maps", "m", "from b", body="1")
    until(lambda: a.client.get("v1", "maps", "m")["value"] == {"from b": 1})
    restart(c, a.gossip)
    until(lambda: "cannot decrypt messages from this node" in c.log.read_text())
    assert states(a)["c"] == "left"

    secret_file.write_text((tmp_path / "new").read_text())
    restart(b, a.gossip)
    until(lambda: states(b).get("a") == "alive")
