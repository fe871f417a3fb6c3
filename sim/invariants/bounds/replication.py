"""Size limits for the replication of updates."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.member import MAX_MEMBERS
from coterie.gossip.replication.baselines import MAX_DEFERRED_MESSAGES
from coterie.gossip.replication.lag import MAX_LAG_SAMPLES
from coterie.gossip.replication.range_sync_client import MAX_OPEN_REQUESTS
from coterie.sim.invariants.bounds.scale import Scale, Size


def sizes(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Yield the size and limit of each collection."""
    yield from _pushes(peer, scale)
    yield from _repair(peer, scale)
    yield from _progress(peer, scale)


def _pushes(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the pushing of new updates.

    There is one stream to and from each member. Keys may be queued only while a push is scheduled.
    """
    replication = peer.components.replication
    sender = replication._push_sender
    yield "pushes in transmission", len(sender._transfers), scale.members
    yield "nearby members", len(sender._nearby), scale.members
    yield "members skipped by pushes", len(sender._skipped), scale.members
    yield "deferred ack requests", len(sender._context_requests), scale.members
    yield "incoming push streams", len(replication._expected_pushes._streams), scale.members
    yield "keys to push", 0 if replication.is_push_scheduled else len(sender._queue.unsent), 0


def _repair(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the repair of missed updates.

    A member pulls updates from another's log, or compares key ranges with it (a range sync), in one
    exchange per member. Messages that refer to an unknown causal context (a baseline) wait in a
    queue with a cap.
    """
    replication = peer.components.replication
    yield "members with different data", len(replication.divergence.differs_since), scale.members
    yield "members to pull from", len(replication._pull_client._candidates), scale.members
    yield "queued range sync requests", len(replication.range_sync_server._waiting), scale.members
    yield "remote state hashes", len(peer.components.anti_entropy._remote_hashes), scale.members
    yield "open pulls", len(replication._pull_client._pulls), scale.members
    yield "pull streams", len(replication._pull_server._streams), scale.members
    yield "range sync streams", len(replication.range_sync_server._slices), scale.members
    yield "request IDs", len(replication._request_ids._latest_request_ids), scale.members
    yield "messages without a baseline", len(replication.baselines._deferred), MAX_DEFERRED_MESSAGES
    yield "range sync requests", len(replication.range_sync_client._requests), MAX_OPEN_REQUESTS


def _progress(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the tracking of which member has which updates.

    Acks, tombstone collection and lag reports each need one record per member or data directory.
    """
    lag = peer.lag
    replication = peer.components.replication
    yield "records of progress", len(replication.progress.by_name), scale.members
    yield "members that are asked for acks", len(replication.ack_client._open), scale.members
    yield "members that wait for acks", len(replication.ack_server._waiting), scale.members
    yield "absent members", len(replication.stability._waits), scale.members
    yield "members that are ahead", len(lag._announced), scale.members
    yield "lag reports", len(lag._reports), scale.members
    yield "members with lag samples", len(lag._samples), len(lag._announced)
    yield "lag samples", max(map(len, lag._samples.values()), default=0), MAX_LAG_SAMPLES
    yield "directories that may return", len(replication.stability._restarting), MAX_MEMBERS
