"""The encoding of a shard's snapshot as a chunk of a backup file.

A chunk is `SNAPSHOT_TAG`, the shard number in two bytes, and the full state of the shard.
"""

from __future__ import annotations

from collections.abc import Collection

from coterie.crdt import CausalContext, CrdtError, HybridClock
from coterie.crdt.codec import decode, encode
from coterie.crdt.fragment import Fragment, dots, is_seen
from coterie.crdt.keys import decode_key
from coterie.crdt.shard import Shard

from . import shard_numbers
from .names import MAP_PREFIX_BYTES
from .shard_numbers import shard_of

SNAPSHOT_TAG = b"S"
"""Distinguishes a snapshot from a chunk of the store, which starts with the codec's version."""

HEADER_BYTES = len(SNAPSHOT_TAG) + 2


def empty_snapshot() -> Shard:
    """Return a scratch replica. It has its own clock, so merges into it affect nothing else."""
    return Shard("snapshot", HybridClock(lambda: 0))


def encode_snapshot(shard_id: int, snapshot: Shard) -> bytes:
    """Return the chunk for `snapshot`."""
    entries = {key: snapshot.writes(key) for key in snapshot.all_keys()}
    state = encode(Shard.KIND, Fragment(entries, snapshot.seen, complete=True))
    return SNAPSHOT_TAG + shard_id.to_bytes(2, "big") + state


def decode_snapshot(chunk: bytes) -> tuple[int, Fragment]:
    """Return the shard number and the state in `chunk`. Raises `CrdtError` if it is malformed."""
    shard_id = int.from_bytes(chunk[len(SNAPSHOT_TAG) : HEADER_BYTES], "big")
    state = decode(chunk[HEADER_BYTES:], {Shard.KIND: Shard})[1]
    if shard_id >= shard_numbers.SHARDS:
        raise CrdtError(f"malformed backup: invalid shard number {shard_id}")
    for key, entry in state.entries.items():
        decode_key(key[MAP_PREFIX_BYTES:])
        if shard_of(key) != shard_id or not is_seen(entry, state.known):
            raise CrdtError(f"malformed backup: an entry does not belong to shard {shard_id}")
    return shard_id, state


def build_snapshot(state: Fragment, excluded: Collection[bytes]) -> Shard:
    """Return a scratch replica with `state`, except for the keys in `excluded`.

    The dots of those keys stay out of the causal context, so a merge removes none of their writes.
    """
    entries, excluded_dots = dict(state.entries), CausalContext()
    for key in excluded:
        excluded_dots.merge(dots(entries.pop(key)))
    snapshot = empty_snapshot()
    snapshot.load_state(entries, CausalContext(state.known.beyond(excluded_dots)))
    return snapshot
