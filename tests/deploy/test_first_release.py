"""Upgrades from release 0.1.0: the releases do not mix, and a full stop keeps the data."""

import os
import subprocess
import sys

import pytest

from coterie.agent.client import AgentProblemError, Client
from coterie.cli.demo.cluster import READY_LINE_PATTERN
from coterie.node.configuration.key_derivation import new_secret
from tests.releases import extract_release
from tests.waiting import until

COMMIT = "410f4fc"
"""The commit of release 0.1.0."""

START = "import sys; from node.command import main; sys.exit(main())"
"""Release 0.1.0 has different package names."""


@pytest.fixture
def first_release(tmp_path):
    """Return a directory with the packages of release 0.1.0."""
    extract_release(
        COMMIT, ["crdt", "gossip", "node", "pyproject.toml"], tmp_path / "release", None
    )
    # Its agent needs an HTTP server that this release no longer depends on.
    install = [sys.executable, "-m", "pip", "install", "-qq", "--target", tmp_path / "release"]
    subprocess.run([*install, "hypercorn==0.18.0"], check=True)
    return tmp_path / "release"


class Member:
    """An agent that can be started with either release."""

    def __init__(self, name, folder):
        self.name, self.folder, self.process = name, folder, None
        self.gossip = self.http = "127.0.0.1:0"
        self.client = Client()

    def start(self, others, release=None):
        program = ["-m", "coterie"] if release is None else ["-c", START]
        join = [other.gossip for other in others if other.process is not None]
        options = ["--name", self.name, "--bind", self.gossip, "--http", self.http]
        options += ["--secret-file", self.folder / "secret", "--data-dir", self.folder / self.name]
        options += ["--join", *join] if join else []
        given = os.environ | ({} if release is None else {"PYTHONPATH": str(release)})
        log = self.folder / f"{self.name}-{'new' if release is None else 'old'}.log"
        with log.open("wb") as file:
            line = [sys.executable, "-P", *program, "agent", *options]
            self.process = subprocess.Popen(line, stderr=file, env=given)
        until(lambda: READY_LINE_PATTERN.search(log.read_text()))
        self.gossip, http = READY_LINE_PATTERN.search(log.read_text()).groups()
        self.http = http.removeprefix("http://")
        self.client = Client(http)

    def visits(self):
        return self.client.get("v1", "counters", "visits")["value"]

    def why_not_ready(self):
        try:
            self.client.get("readyz")
        except AgentProblemError as problem:
            return str(problem)
        return ""

    def stop(self):
        self.client.close()
        self.process.terminate()
        assert self.process.wait(30) == 0
        self.process = None


@pytest.fixture
def members(tmp_path):
    (tmp_path / "secret").write_text(new_secret())
    made = [Member(name, tmp_path) for name in "abc"]
    yield made
    for member in made:
        if member.process is not None:
            member.client.close()
            member.process.kill()
            member.process.wait()


@pytest.mark.long
def test_members_of_0_1_do_not_mix_with_this_release_and_their_data_opens(members, first_release):
    for member in members:
        member.start(members, first_release)
    members[0].client.request("POST", "v1", "counters", "visits", body='{"increment": 5}')
    until(lambda: [member.visits() for member in members] == [5, 5, 5])

    members[2].stop()
    members[2].start(members)
    until(lambda: "no other member has answered" in members[2].why_not_ready())
    assert [member.visits() for member in members[:2]] == [5, 5]

    for member in members:
        member.stop()
    for member in members:
        member.start(members)
    until(lambda: [member.visits() for member in members] == [5, 5, 5])
    until(lambda: not any(member.why_not_ready() for member in members))
