"""A member whose initial download makes no progress until the test resumes it."""

from contextlib import contextmanager

from coterie.gossip.wire.messages import Pull
from coterie.node.startup import data_wait
from tests.node.sharded_cluster import on_peer
from tests.waiting import until


@contextmanager
def stalled_downloads(source):
    """Make `source` ignore downloads, and treat its links as congested by them."""

    def stall(peer):
        handlers = peer.components.dispatcher._member_handlers
        on_pull = handlers[Pull]
        handlers[Pull] = lambda pull, *rest: None if pull.request_id else on_pull(pull, *rest)
        peer.components.transport.is_congested = lambda _: True

    def resume(peer):
        components = peer.components
        components.dispatcher._member_handlers[Pull] = components.replication.pull_handler.on_pull
        del components.transport.is_congested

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
    monkeypatch.setattr(data_wait, "MAX_START_WAIT_SECONDS", seconds)
