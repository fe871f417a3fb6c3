"""The rounds of confirmations (`checkpoint_rounds.py`) among real agents of two releases."""

import shutil

import pytest

from coterie import BlockingNode, Config
from coterie.cli.command import main
from coterie.cli.demo.cluster import block
from coterie.crdt.core.values import unpack
from coterie.gossip.persistence import ROUND_KEY
from coterie.gossip.replication.checkpoint_rounds import Phase
from coterie.node.storage.snapshot import read_snapshot
from tests.agent.clusters import Cluster
from tests.forked_agents import start_unforked
from tests.releases import LATEST_RELEASE, PACKAGES, extract_release
from tests.waiting import until


@pytest.fixture
def cluster(monkeypatch):
    def spawn(log, *options):
        return start_unforked(log, "--cluster", "shop", *options)

    monkeypatch.setattr("coterie.cli.demo.cluster.spawn_agent", spawn)
    started = Cluster("abcd")
    yield started
    started.close(keep_logs=False)


def start(agent, seed, release=None):
    with pytest.MonkeyPatch.context() as patch:
        if release is not None:
            patch.setenv("PYTHONPATH", str(release))
        agent.start(join=[seed.gossip] if seed else [])
    until(agent.is_ready)
    assert main(["wait", "--for", "ready", "--agent", agent.http]) == 0


def put(agent, key, acks):
    agent.client.request("PUT", "v1", "maps", "sessions", key, body="1", query={"acks": acks})


def sessions(agent):
    return agent.client.get("v1", "maps", "sessions")["value"]


def kill(agent, witness):
    agent.kill()
    until(lambda: witness.view().states[agent.name] == "failed")


def saved_phase(agent):
    """Make `agent` look for stable updates, and return the phase that is on its disk."""
    put(agent, "tick", "1")
    record = read_snapshot(agent.directory / agent.name, []).get(ROUND_KEY)
    return Phase(unpack(record)[1]) if record else Phase.IDLE


@pytest.mark.long
@pytest.mark.parametrize("is_shared", [False, True], ids=["own directory", "shared directory"])
def test_delete_survives_rounds_in_a_mixed_cluster_and_a_rollback(
    cluster,
    application,
    tmp_path,
    is_shared,
):
    previous_release = tmp_path / "release"
    extract_release(LATEST_RELEASE, PACKAGES, previous_release, None)
    new, old, lost, absent = cluster.agents
    start(new, None)
    start(old, new, previous_release)
    start(lost, new)
    start(absent, new, previous_release)
    put(new, "ann", "all")
    kill(lost, new)
    kill(absent, new)
    until(lambda: saved_phase(new) is Phase.FIRST_ROUND)
    start(absent, new, previous_release)
    put(new, "bob", "all")
    # `absent` confirms the checkpoint, and is then lost with an unsent put.
    until(lambda: new.client.get("v1", "status")["converged"])
    block(absent, [new, old])
    put(absent, "ann", "1")
    kill(absent, new)
    old.client.request("DELETE", "v1", "maps", "sessions", "ann")
    assert main(["force-leave", lost.name, "--disk-gone", "--agent", new.http]) == 0
    until(lambda: saved_phase(new) is Phase.SECOND_ROUND)

    for release in previous_release, None:
        new.terminate()
        new.wait(20)
        start(new, old, release)
        assert saved_phase(new) is Phase.SECOND_ROUND
    if is_shared:
        (tmp_path / "shared").mkdir()
        shutil.move(absent.directory / absent.name, tmp_path / "shared/2")
        settings = {
            "secret_file": new.directory / "secret",
            "join": [new.gossip],
            "cluster": "shop",
        }
        with BlockingNode(Config.local(application, data_dir=tmp_path / "shared", **settings)) as w:
            w.sync(acks=3, timeout=30)
    else:
        start(absent, new)
        put(absent, "bob", "all")
    for agent in new, old:
        assert sessions(agent) == {"bob": 1, "tick": 1}
        assert not agent.view().statistics["dropped"].get("malformed")
