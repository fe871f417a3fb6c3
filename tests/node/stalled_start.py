"""A member whose initial download makes no progress until the test resumes it."""

from contextlib import contextmanager

from coterie.node import runtime
from tests.node.sharded_cluster import on_peer
from tests.waiting import until


@contextmanager
def stalled_downloads(source):
    """Make `source` ignore downloads, and treat its links as congested by them."""

    def stall(peer):
        replication = peer._components.replication
        on_pull = replication.on_pull
        replication.on_pull = lambda pull, *rest: bool(pull.session) or on_pull(pull, *rest)
        replication._transport.is_congested = lambda _: True

    def resume(peer):
        del (
            peer._components.replication.on_pull,
            peer._components.replication._transport.is_congested,
        )

    on_peer(source, stall)
    try:
        yield
    finally:
        on_peer(source, resume)


def join_source(node, source):
    """Join `source`, and return when `node` knows that it lacks data."""
    node.join([str(source.address)])
    until(lambda: "has not arrived" in node.readiness.reason)


def limit_wait(monkeypatch, seconds):
    """Let calls wait for data until `seconds` after the beginning of a node's start."""
    monkeypatch.setattr(runtime, "MAX_START_WAIT_SECONDS", seconds)
