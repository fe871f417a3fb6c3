"""Each member's part in an erasure pass; `sharded.py` coordinates the members.

Shards store only a hash of each map's name, as a prefix of the keys, so a member first turns the
`ErasureTarget` into selectors. It removes the matching entries up to the query's timestamp, and
responds with a `PassReport`. It leaves no tombstones, because they would still contain the keys.
"""

from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple

import trio

from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.keys import encode_key
from coterie.gossip import Peer
from coterie.gossip.sharding.erasure import Selection
from coterie.gossip.sharding.fields import PARSE_ERRORS, parse_array, parse_as, parse_int
from coterie.node.erasure.target import ErasureTarget
from coterie.node.storage.disk import Disk
from coterie.node.storage.shard_calls import ShardCalls

SHARDED_ERASURE_TOPIC = "coterie.erase-sharded"
"""The topic of the query that makes members erase sharded entries."""

POLL_INTERVAL_SECONDS = 0.02


class PassReport(NamedTuple):
    """A member's response to one pass. The field order is part of the wire format."""

    erased_keys: int
    latest: int
    """The latest timestamp among the erased writes, or 0 if there are none."""
    selectors_hash: bytes
    """Differs between members while the name of a selected map has not reached all of them."""
    has_unnamed: bool
    """Whether the member stores a map that may match the prefix, but whose name is unknown."""


def map_names(peer: Peer) -> Iterable[str]:
    return peer.components.shard_names.by_prefix.values()


async def has_unnamed_maps(peer: Peer, target: ErasureTarget) -> bool:
    """Return whether `peer` stores a map that may match `target`, but whose name is unknown."""
    if target.is_prefix and target.name:
        for shard_id in list(peer.components.rebalancer.replicas.by_shard):
            if prefixes := peer.components.shard_eraser.prefixes_in(shard_id):
                if not prefixes <= peer.components.shard_names.by_prefix.keys():
                    return True
                await trio.lowlevel.checkpoint()
    return False


def hash_selectors(selectors: list[bytes]) -> bytes:
    return blake2b(b"".join(selectors), digest_size=8).digest()


def _parse_request(payload: object) -> tuple[ErasureTarget, int]:
    """Parse the payload of a query into the target and the latest timestamp to erase."""
    name, key, is_prefix, until, *_ = parse_array(payload)
    if key is not None:
        encode_key(key if type(key) is bytes else parse_as(str, key))
    if is_prefix not in (None, False, True):
        raise ValueError(f"expected a bool, got {type(is_prefix).__name__}")
    return ErasureTarget(parse_as(str, name), key, bool(is_prefix)), parse_int(until)


def parse_report(payload: object) -> PassReport:
    erased_keys, latest, selectors_hash, has_unnamed = parse_array(payload)
    return PassReport(
        parse_int(erased_keys),
        parse_int(latest),
        parse_as(bytes, selectors_hash),
        parse_as(bool, has_unnamed),
    )


def parse_or_count[T](calls: ShardCalls, parse: Callable[[object], T], payload: object) -> T | None:
    """Return the parsed `payload`, or count it as malformed and return None."""
    try:
        return parse(payload)
    except PARSE_ERRORS:
        calls.run(lambda _: calls.active_peer().components.shard_eraser.requests.count_malformed())
        return None


async def erase_local_entries(
    calls: ShardCalls, disk: Disk | None, payload: object
) -> list[Any] | None:
    """Handle a `SHARDED_ERASURE_TOPIC` query.

    Returns:
        The fields of a `PassReport`, or None if `payload` is malformed.
    """
    request = parse_or_count(calls, _parse_request, payload)
    if request is None:
        return None
    target, until = request
    peer = calls.active_peer()
    eraser = peer.components.shard_eraser
    selectors = target.selectors(map_names(peer))
    selection = Selection(selectors)
    is_first_pass = until == MAX_TIMESTAMP
    if is_first_pass:
        peer.components.shard_names.on_erasure(selection.has)
        if target.key is None:
            peer.components.shard_names.expect_removal(target.name, is_prefix=target.is_prefix)
    erased_keys = 0
    latest = 0

    def erase_shard(shard_id: int, _: int) -> None:
        nonlocal erased_keys, latest
        erased = eraser.erase(shard_id, selection, until)
        erased_keys += erased.keys
        latest = max(latest, erased.latest)

    # The requests in flight may carry entries to other members, and their responses may bring some
    # here. So wait for them between two scans.
    for _ in range(2):
        for shard_id, replica in list(peer.components.rebalancer.replicas.by_shard.items()):
            if replica.shard.seen:
                calls.run(partial(erase_shard, shard_id))
                await trio.lowlevel.checkpoint()
        calls.run(partial(eraser.discard_buffers, selection, until))
        in_flight = eraser.requests.pending_numbers()
        while in_flight := in_flight & eraser.requests.pending_numbers():  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_SECONDS)
    if disk is not None:
        await disk.flush()
    has_unnamed = await has_unnamed_maps(peer, target)
    return list(PassReport(erased_keys, latest, hash_selectors(selectors), has_unnamed))
