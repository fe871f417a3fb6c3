"""A cluster of real agents that loses data when a member is killed."""

from contextlib import contextmanager
from unittest.mock import patch

from coterie.cli.demo import cluster as demo_cluster
from tests.agent.clusters import Cluster, has_passed_readyz
from tests.waiting import until


@contextmanager
def lossy_cluster(*names, has_disks=False):
    """Yield agents, by default without disks, that store one replica of each shard.

    The first three are started. The survivors of a kill are then a majority, and rebuild the
    shards instead of waiting for them.
    """
    spawn_agent = demo_cluster.spawn_agent

    def spawn_with_one_copy(log, *options):
        at = options.index("--data-dir") + 1
        data_dir = options[at] if has_disks else ":memory:"
        return spawn_agent(log, "--copies", "1", *options[:at], data_dir, *options[at + 1 :])

    cluster = Cluster(names)
    try:
        with patch.object(demo_cluster, "spawn_agent", spawn_with_one_copy):
            start(cluster.agents[0])
            for agent in cluster.agents[1:3]:
                start(agent, cluster.agents[0])
            until(lambda: all(map(has_passed_readyz, cluster.agents[:3])))
            yield cluster.agents
    finally:
        cluster.close(keep_logs=False)


def start(agent, *seeds):
    """Start `agent`, and wait until it is ready."""
    agent.start(join=[seed.gossip for seed in seeds])
    until(agent.is_ready)


def kill_with_shards(victim):
    """Write sharded entries, and kill `victim` once it is the only member with some of them."""
    for number in range(40):
        victim.client.request("PUT", "v1", "sharded", "carts", f"k{number}", body="1")

    def has_entries():
        shards = victim.client.get("v1", "shards")
        return shards["entries"] and not shards["moving"]

    until(has_entries)
    # This write is acknowledged only once all members also have the announcement of the shards.
    victim.client.request("PUT", "v1", "maps", "m", "k", body="1", query={"acks": "all"})
    victim.kill()
