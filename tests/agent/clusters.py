"""Clusters of agent processes that tests can restart safely on a busy host."""

from coterie.cli.demo import cluster as demo_cluster
from tests.ports import reserve_port

UNUSED_ADDRESS = f"127.0.0.1:{reserve_port()}"
"""An address at which nothing listens."""


class Cluster(demo_cluster.Cluster):
    """A cluster on reserved ports, so that no other process takes the port of a stopped agent."""

    def __init__(self, names):
        super().__init__(names, choose_port=reserve_port)
