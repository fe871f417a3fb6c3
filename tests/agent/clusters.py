"""Clusters of agent processes that tests can restart safely on a busy host."""

from contextlib import contextmanager
from unittest.mock import patch

from coterie.cli.demo import cluster as demo_cluster
from tests.ports import reserve_port
from tests.waiting import until

UNUSED_ADDRESS = f"127.0.0.1:{reserve_port()}"
"""An address at which nothing listens."""


class Cluster(demo_cluster.Cluster):
    """A cluster on reserved ports, so that no other process takes the port of a stopped agent."""

    def __init__(self, names):
        super().__init__(names, choose_port=reserve_port)


def has_passed_readyz(agent):
    """Return whether `agent` has synchronized. It logs `ready:` earlier, as soon as it listens."""
    return "/readyz is 200" in agent.log.read_text()


@contextmanager
def ready_agents(names):
    """Yield agents that have joined the first one, see each other and pass `/readyz`."""
    cluster = Cluster(names)
    first, *others = cluster.agents
    try:
        first.start(join=[])
        until(first.is_ready)
        for agent in others:
            agent.start(join=[first.gossip])
        until(lambda: all(agent.is_ready() for agent in others))
        until(lambda: all(map(has_passed_readyz, cluster.agents)))
        alive = dict.fromkeys(names, "alive")
        until(lambda: all(view and view.states == alive for view in cluster.views().values()))
        yield cluster.agents
    finally:
        cluster.close(keep_logs=False)


@contextmanager
def agents_with_options(names, *options):
    """Yield agents like `ready_agents`, and start each with the command-line `options`."""
    spawn_agent = demo_cluster.spawn_agent
    with (
        patch.object(demo_cluster, "spawn_agent", lambda *usual: spawn_agent(*usual, *options)),
        ready_agents(names) as agents,
    ):
        yield agents


def partition(side, other_side):
    """Cut `side` off from `other_side`, and wait until each has declared the other failed."""
    pairs = (side, other_side), (other_side, side)
    for agents, others in pairs:
        for agent in agents:
            demo_cluster.block(agent, others)
    until(
        lambda: all(
            agent.view().states[other.name] == "failed"
            for agents, others in pairs
            for agent in agents
            for other in others
        )
    )
