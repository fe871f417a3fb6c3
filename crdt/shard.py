"""One replica of a shard: a last-writer-wins map that synchronizes without a log.

A store uses its log to find what a peer is missing. A log costs memory for every update, and a node
holds hundreds of shards, so shards synchronize using dots alone. A replica sends the leaves that
have a write the peer has not seen, along with the dots of all its live writes. The peer already has
the remaining leaves, so it can reconstruct and merge the full state.

The caller supplies each write's timestamp. A request that arrives twice, by different routes,
therefore results in the same write.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgpack

from .clock import HybridClock
from .codec import decode, encode
from .context import CausalContext
from .errors import CrdtError
from .expiry import latest_value
from .fragment import EMPTY_CONTEXT, Entry, Fragment, Payload, dots
from .registers import LWWMap
from .replicated import stamps
from .values import DELETED, EXPIRING_TYPES

CONTEXT_RECORD_KEY = b""
"""The key of the record that holds the causal context. The keys of leaves are never empty."""


MAX_SHARD_TRANSFER_BYTES = 4 * 1024 * 1024
"""Approximate maximum size of the entries sent in one transfer."""


class Shard(LWWMap):
    """One replica of a shard. The methods defined here take encoded keys."""

    __slots__ = ()

    def __init__(self, replica: str, clock: HybridClock) -> None:
        super().__init__(replica, clock=clock)
        # The owner serializes all access, so the shard needs no lock of its own.
        self._lock = None

    def __len__(self) -> int:
        return len(self._kernel.entries)

    def lookup(self, key: bytes) -> tuple[int, Payload]:
        """Return the timestamp of the latest write to `key`, and the key's current value.

        An unknown key yields `(0, DELETED)`.
        """
        entry = self._kernel.entries.get(key)
        return (entry[0][0], latest_value(entry, self.clock)) if entry else (0, DELETED)

    def payload(self, key: bytes) -> Payload:
        """Return the payload of the latest write to `key`, even if it has expired."""
        entry = self._kernel.entries.get(key)
        return entry[0][3] if entry else DELETED

    def leaves(self) -> Iterable[tuple[bytes, Payload]]:
        """Yield the visible entries, in no particular order."""
        for key, entry in self._kernel.entries.items():
            value = latest_value(entry, self.clock)
            if value is not DELETED:
                yield key, value

    def write(self, key: bytes, payload: Payload, stamp: int) -> bytes:
        """Write `payload` to `key`, and return the encoded delta for the other replicas."""
        if type(payload) in EXPIRING_TYPES:
            self._kernel.will_end(key, payload.end)
        return self._write(key, payload, stamp).to_bytes()

    def leaf(self, key: bytes) -> bytes:
        """Encode the current state of `key` for other replicas to merge."""
        entry = self._kernel.entries.get(key, ())
        return encode(self.KIND, Fragment({key: entry}, self._kernel.context))

    def all_keys(self) -> Iterable[bytes]:
        """Return all keys, including the keys of deleted and expired entries."""
        return self._kernel.entries.keys()

    def has_seen(self, seen: CausalContext) -> bool:
        """Return whether this replica has seen all dots in `seen`."""
        return self._kernel.context.covers(seen)

    def has_seen_dots(self, wanted: Iterable[tuple[str, int]]) -> bool:
        """Return whether this replica has seen every dot in `wanted`."""
        context = self._kernel.context
        return all(dot in context for dot in wanted)

    def is_seen_by(self, seen: CausalContext) -> bool:
        """Return whether `seen` contains every dot that this replica has seen."""
        return seen.covers(self._kernel.context)

    def last_dot(self, key: bytes) -> tuple[str, int]:
        """Return the dot of the latest write to `key`."""
        _, replica, counter, _ = self._kernel.entries[key][0]
        return replica, counter

    # Synchronization.

    def summary(self) -> bytes:
        """Encode the causal context. An empty context yields b"", since many shards are empty."""
        context = self._kernel.context
        return encode(self.KIND, Fragment({}, context)) if context else b""

    def encode_missing(self, seen: CausalContext) -> bytes:
        """Encode what a replica with context `seen` is missing, for its `merge_missing` method.

        A large result is cut off at about `MAX_SHARD_TRANSFER_BYTES`. Merging it advances the
        peer's context, so the next call returns less.
        """
        state = self._kernel.state()
        fresh = {
            key: entry
            for key, entry in state.entries.items()
            if any(write[1:3] not in seen for write in entry)
        }
        part, size = dict[bytes, Entry](), 0
        for key, entry in fresh.items():
            if size > MAX_SHARD_TRANSFER_BYTES:
                return _pack_fragments(Fragment(part, state.known))
            part[key] = entry
            size += len(encode(self.KIND, Fragment({key: entry})))
        if not seen:
            return _pack_fragments(state)
        live = CausalContext(
            (replica, counter, counter)
            for entry in state.entries.values()
            for _, replica, counter, _ in entry
        )
        fragment = Fragment(fresh, state.known, state.key_contexts)
        return _pack_fragments(fragment, Fragment({}, live))

    def merge_missing(self, data: bytes) -> list[bytes]:
        """Merge the output of a peer's `encode_missing`, and return the keys that changed.

        Raises `CrdtError` if `data` is malformed.
        """
        try:
            fragment, *rest = map(_decode_fragment, msgpack.unpackb(data))
        except (ValueError, TypeError, msgpack.UnpackException):
            raise CrdtError("malformed shard") from None
        if not rest and not fragment.complete:
            # The transfer was cut off, so it describes only the keys that it contains.
            return self._merge_leaves(fragment)
        kernel, entries = self._kernel, dict(fragment.entries)
        before = dict(kernel.entries)
        if rest:
            live = rest[0].known
            for key, entry in before.items():
                if key not in entries:
                    same = tuple(write for write in entry if write[1:3] in live)
                    if same:
                        entries[key] = same
        self.clock.observe(stamps(fragment))
        kernel.join(Fragment(entries, fragment.known, fragment.key_contexts, complete=True))
        after = kernel.entries
        return [key for key in {**before, **after} if before.get(key) is not after.get(key)]

    def merge_write(self, data: bytes) -> list[bytes]:
        """Merge the output of a peer's `write` or `leaf`, and return the keys that it contains."""
        return self._merge_leaves(_decode_fragment(data))

    def _merge_leaves(self, fragment: Fragment) -> list[bytes]:
        self.clock.observe(stamps(fragment))
        self._kernel.join(fragment)
        return [*fragment.entries]

    def collect_tombstones(self, before: int) -> list[bytes]:
        """Drop deleted and expired entries last written before `before`, and return their keys.

        Every replica must have seen these writes.
        """
        kernel = self._kernel
        old = [key for key in kernel.residue() if key in kernel.entries]
        old = [key for key in old if kernel.entries[key][0][0] < before]
        if old:
            kernel.collect(
                CausalContext(span for key in old for span in dots(kernel.entries[key]).spans())
            )
        return [key for key in old if key not in kernel.entries]

    # Persistence.

    def record(self, key: bytes) -> bytes | None:
        """Encode the disk record for `key`, which may be `CONTEXT_RECORD_KEY`.

        None deletes the record.
        """
        if key == CONTEXT_RECORD_KEY:
            return self.summary() or None
        entry = self._kernel.entries.get(key)
        return encode(self.KIND, Fragment({key: entry}, dots(entry))) if entry else None

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """Restore the records of an earlier process. Raises `CrdtError` if they are malformed."""
        seen, entries = CausalContext(), dict[bytes, Entry]()
        for record in records.values():
            fragment = _decode_fragment(record)
            entries.update(fragment.entries)
            seen.merge(fragment.known)
        self._kernel.join(Fragment(entries, seen, complete=True))


def _pack_fragments(*fragments: Fragment) -> bytes:
    data: bytes = msgpack.packb([encode(Shard.KIND, fragment) for fragment in fragments])
    return data


def _decode_fragment(data: bytes) -> Fragment:
    """Decode an untrusted shard fragment. Raises `CrdtError` if it is malformed."""
    return decode(data, {Shard.KIND: Shard})[1]


def decode_summary(data: bytes) -> CausalContext:
    """Decode the output of `Shard.summary` into a causal context."""
    return _decode_fragment(data).known if data else EMPTY_CONTEXT
