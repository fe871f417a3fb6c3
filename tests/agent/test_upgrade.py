"""Rolling upgrades with real agents: from the release before this one, and of two builds that
differ as neighbouring releases may.
"""

from __future__ import annotations

import shutil
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import pytest

import coterie
from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.cli.command import main
from coterie.cli.demo.cluster import Agent, Cluster
from coterie.node.key_derivation import new_secret
from tests.deploy.container import ROOT
from tests.forked_agents import started_anew
from tests.node.waiting import until

NEXT = {
    "gossip/member.py": {
        "PROTOCOL = 3": "PROTOCOL = 4",
        # Each claim says more, and each probe comes with a message that no earlier release knows.
        "return PAIRED + public": "return PAIRED + public + b'later'",
    },
    "gossip/dispatch.py": {
        "import (\n    Ack,": "import (\n    Later,\n    Ack,",
        "            case Nack():": "            case Later():\n                pass\n"
        "            case Nack():",
    },
    "gossip/probing/prober.py": {
        "    Nack,\n": "    Later,\n    Nack,\n",
        "self._outbox.send(target, *frames, probe)": "self._outbox.send("
        "target, *frames, encode(Later('said later')), probe)",
    },
    # A message of today has one more field.
    "gossip/wire/messages.py": {
        "class Nack(": "class Later(NamedTuple):\n    text: str\n\n\nclass Nack(",
        "    17: (Admission,": "    200: (Later, (name,)),\n    17: (Admission,",
        "    16: (AdmissionRequest, (_hash,)),": "    16: (AdmissionRequest, (_hash, u64)),",
        "has: it need not be sent again.\"\"\"\n": "has: it need not be sent again.\"\"\"\n"
        "    later: int = 7\n",
    },
}  # fmt: skip
"""The next release: what it has in place of texts of this one, by file."""


@pytest.fixture
def later(tmp_path: Path) -> Path:
    """A folder with the next release."""
    package = tmp_path / "coterie"
    unused = shutil.ignore_patterns("__pycache__", "README.md", "sim", "bench")
    shutil.copytree(Path(coterie.__file__).parent, package, ignore=unused)
    for name, changes in NEXT.items():
        text = (package / name).read_text()
        for old, new in changes.items():
            assert text.count(old) == 1, f"{old!r} in {name}"
            text = text.replace(old, new)
        (package / name).write_text(text)
    return tmp_path


FORMER = "93845ed"
"""The commit of the previous release."""


@pytest.fixture
def former(tmp_path: Path) -> Path:
    """A folder with that release."""
    line = ["git", "archive", FORMER, "coterie", "crdt", "gossip", "node", "agent", "cli"]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip("there is no history here")
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.fixture
def agents(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Agent]]:
    # A forked agent would ignore PYTHONPATH, and run this release.
    monkeypatch.setattr("coterie.cli.demo.cluster.started", started_anew)
    cluster = Cluster("abc")
    try:
        yield cluster.agents
    finally:
        cluster.close(keep_logs=False)


class Writer(threading.Thread):
    """Writes to one agent after the other, as long as it is not told to end."""

    def __init__(self, agents: list[Agent]) -> None:
        super().__init__()
        self.agents = agents
        self.ended = threading.Event()
        self.acknowledged: dict[str, int] = {}

    def run(self) -> None:
        """Put entries into a map, and note which were acknowledged."""
        number = 0
        while not self.ended.wait(0.005):
            number += 1
            agent = self.agents[number % len(self.agents)]
            with Client(agent.http) as client:
                try:
                    client.request("PUT", "v1", "maps", "kept", f"{number}", body=f"{number}")
                except (AgentUnreachableError, AgentProblemError):
                    continue  # it leaves, or is not there
            self.acknowledged[f"{number}"] = number


def is_ready(agent: Agent) -> bool:
    try:
        return agent.is_ready() and agent.client.get("readyz")["status"] == "ready"
    except (AgentUnreachableError, AgentProblemError):
        return False


def unknown(agent: Agent) -> int:
    """The messages of a later release that an agent has passed over."""
    view = agent.view()
    return 0 if view is None else int(view.statistics["dropped"].get("unknown", 0))


def restart(agent: Agent, agents: list[Agent], writer: Writer) -> None:
    """Replace one agent, and go on when writes have gone through it."""
    agent.end()
    agent.wait(20)
    assert agent.pid is None, f"{agent.name} does not end"
    agent.start(join=[other.gossip for other in agents if other is not agent])
    until(lambda: is_ready(agent))
    before = len(writer.acknowledged)
    until(lambda: len(writer.acknowledged) > before + 20)


def check(agents: list[Agent], writer: Writer) -> None:
    """Nothing was lost, and nobody was taken for failed."""
    written, kept = writer.acknowledged.copy(), ("v1", "maps", "kept")
    for agent in agents:
        until(lambda agent=agent: written.items() <= agent.client.get(*kept)["value"].items())
        log = agent.log.read_text()
        assert "MemberFailed" not in log
        assert "MemberSuspected" not in log
        view = agent.view()
        assert view is not None
        assert view.states == dict.fromkeys("abc", "alive")


@pytest.mark.long
def test_an_upgrade_and_new_secrets_lose_no_write(
    agents: list[Agent], former: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(former))
        for agent in agents:
            agent.start(join=[other.gossip for other in agents if other.gossip])
            until(lambda agent=agent: is_ready(agent))
    writer = Writer(agents)
    writer.start()
    one, secret = agents[0], agents[0].directory / "secret"
    (tmp_path / "new").write_text(new_secret())
    try:
        for release in None, former, None:
            for agent in agents:
                with monkeypatch.context() as patch:
                    if release is not None:
                        patch.setenv("PYTHONPATH", str(release))
                    restart(agent, agents, writer)
        check(agents, writer)

        assert main(["keys", "add", str(tmp_path / "new"), "--agent", one.http]) == 0
        secret.write_text((tmp_path / "new").read_text())
        for agent in agents:
            restart(agent, agents, writer)
        old, _ = one.client.get("v1", "keys")["keys"]
        assert old["settings"] == []
        assert main(["keys", "remove", old["id"], "--agent", one.http]) == 0
        restart(one, agents, writer)
    finally:
        writer.ended.set()
        writer.join()
    check(agents, writer)


@pytest.mark.long
def test_members_of_two_releases_replace_each_other_one_by_one(
    agents: list[Agent], later: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for agent in agents:
        agent.start(join=[other.gossip for other in agents if other.gossip])
        until(lambda agent=agent: is_ready(agent))
    writer = Writer(agents)
    writer.start()
    try:
        for upgrades in True, False:
            with monkeypatch.context() as patch:
                if upgrades:
                    patch.setenv("PYTHONPATH", str(later))
                for agent in agents:
                    restart(agent, agents, writer)
                    if agent is not agents[2]:  # the two releases share the cluster now
                        old = agents[2] if upgrades else agents[0]
                        until(lambda old=old: unknown(old) > 0)
    finally:
        writer.ended.set()
        writer.join()
    check(agents, writer)
