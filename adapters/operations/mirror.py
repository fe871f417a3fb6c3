"""Keeps the values in a host agent's shared memory identical to those in its node.

A value is published when the agent serves it, and a session also when it is saved. Withdrawing a
value in each operation that writes would miss replication, eviction, restores and erasures. The
mirror follows the store instead, which reports every changed key while it still holds the node's
lock, and thus before anyone can acknowledge the change.

A value also depends on keys outside its map: a session on the map of deleted sessions, an integer
on the totals of its increments, and every value on the deadline of its map (`Node.expire`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from coterie.adapters.host_agent.shared_memory import (
    COUNTERS_PER_READER,
    MAX_RECORD_BYTES,
    MemoryWriter,
    slot_of,
)
from coterie.crdt import LWWMap
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.fragment import PAYLOAD
from coterie.crdt.core.keys import STR_TAG, after_prefix, encode_key, first_component
from coterie.crdt.core.paths import section
from coterie.crdt.core.values import expiry_of, is_expiring
from coterie.gossip.caches.entries import TOKEN_BYTES, TOTALS_SUFFIX, CacheEntries
from coterie.gossip.expiry.deadlines import CUTOFFS_SECTION, DEADLINES_SECTION
from coterie.node import internal_api

if TYPE_CHECKING:
    from coterie.node import BlockingNode

MAX_INTEGERS = 10_000
"""Maximum number of published integers."""

MAX_COLLECTED_KEYS = 2_000
"""Maximum number of read keys that are reported at once. This takes a few milliseconds."""


class MirroredMap(NamedTuple):
    """A map whose changes the mirror follows."""

    prefix: bytes
    companion_prefix: bytes
    """The prefix of the map of deleted sessions, or of the map of totals."""
    deadline_keys: tuple[bytes, ...]
    counter: int
    """The workers' counter for the hits of a cache, or 0 for sessions."""


class Mirror:
    """Publishes the values of one run of a node in `memory`, until `close` is called."""

    current: ClassVar[Mirror | None] = None
    """The mirror of this process, if the process is a host agent with shared memory."""

    def __init__(self, node: BlockingNode, memory: MemoryWriter) -> None:
        self._node = node
        self._memory = memory
        self._maps: dict[str, MirroredMap] = {}
        self._withdrawals: dict[bytes, Callable[[bytes], None]] = {}
        """What to call with a changed key, by the prefix of the key's map."""
        self._integers: dict[bytes, int] = {}
        """The slots of the published integers, by the prefix of the keys of their totals."""
        self._hits: dict[str, int] = {}
        """The sum of each cache's counters at the previous report."""
        self._store = internal_api.follow_keys(node, (), self._on_change, self._report_reads)

    def close(self) -> None:
        """Withdraw all values for good. Call this before the node leaves its cluster."""

        def close() -> None:
            # Several threads may close the mirror, and the next mirror uses the same memory.
            if Mirror.current is self:
                self._memory.withdraw_all()
                Mirror.current = None

        internal_api.call_locked(self._node, close)

    def renew_lease(self, seconds: float) -> None:
        """Report the workers' reads, and let the workers read for another `seconds`."""

        def renew() -> None:
            self._report_reads()
            self._memory.renew_lease(seconds, lambda: self._store.clock.current_time() / 1e9)

        internal_api.call_locked(self._node, renew)

    # Publishing.

    def publish_session(self, name: str, deleted_name: str, key: str, data: Any) -> None:
        """Publish the `data` that the caller has read or written, still under the node's lock."""
        if type(key) is str and type(data) in (str, bytes) and len(data) < MAX_RECORD_BYTES:
            mirrored = self._maps.get(name) or self._follow(name, deleted_name, counter=0)
            self._publish(name, key, data, [mirrored.companion_prefix + encode_key(key)])

    def publish_cached(self, name: str, keys: Iterable[str]) -> None:
        """Publish the current values of `keys` in the replicated cache `name`."""
        for key in keys:
            if type(key) is str:
                internal_api.call_locked(self._node, partial(self._publish_cached, name, key))

    def _publish_cached(self, name: str, key: str) -> None:
        if name not in self._maps:
            if (counter := len(self._hits) + 1) == COUNTERS_PER_READER:
                return
            self._hits[name] = self._memory.count_hits(counter)
            self._follow(name, name + TOTALS_SUFFIX, counter)
        entries = CacheEntries(self._store, name)
        if len(live := entries.live_versions(key)) != 1:
            return
        if type(value := live[0].value) is bytes and len(value) < MAX_RECORD_BYTES:
            self._publish(name, key, value, [])
        elif (token := live[0].token) is not None and len(token) == TOKEN_BYTES:
            prefix = self._maps[name].companion_prefix + encode_key(token)
            totals = self._store.key_index.list_range(prefix, after_prefix(prefix))
            if (value := entries.get(key)) is not None and value.bit_length() < 64:
                self._withdraw_integer(prefix)
                if len(self._integers) == MAX_INTEGERS:
                    self._withdraw_integer(next(iter(self._integers)))
                self._integers[prefix] = slot_of(name, key.encode())
                self._publish(name, key, value, totals)

    def _publish(self, name: str, key: str, value: Any, companions: list[bytes]) -> None:
        """Publish `value` until the first write of `key` or of its `companions` expires."""
        store = self._store
        mirrored = self._maps[name]
        # A map with a deadline can expire without any change to the store.
        has_deadline = mirrored.prefix[:-1] in store.timed_names or any(
            map(store.is_visible, store.entries.keys() & mirrored.deadline_keys)
        )
        if has_deadline or store.in_batch or Mirror.current is not self:
            return
        expiry = math.inf
        for leaf in (mirrored.prefix + encode_key(key), *companions):
            for write in store.entries.get(leaf, ()):
                if is_expiring(write[PAYLOAD]):
                    expiry = min(expiry, expiry_of(write[PAYLOAD]))
        self._memory.publish(name, key, value, expiry * EXPIRY_UNIT_NS / 1e9, mirrored.counter)

    # Withdrawing.

    def _follow(self, name: str, companion: str, counter: int) -> MirroredMap:
        prefix, companion_prefix = (section(b"", each, LWWMap) for each in (name, companion))
        deadline_keys = tuple(
            each + encode_key(mapped)
            for each in (DEADLINES_SECTION, CUTOFFS_SECTION)
            for mapped in (name, companion)
        )
        self._withdrawals[prefix] = partial(self._withdraw, name, len(prefix + STR_TAG))
        if counter:
            length = len(companion_prefix + encode_key(bytes(TOKEN_BYTES)))
            self._withdrawals[companion_prefix] = lambda key: self._withdraw_integer(key[:length])
        else:
            withdraw = partial(self._withdraw, name, len(companion_prefix + STR_TAG))
            self._withdrawals[companion_prefix] = withdraw
        prefixes = prefix, companion_prefix, *deadline_keys
        internal_api.follow_keys(self._node, prefixes, self._on_change, self._report_reads)
        self._maps[name] = MirroredMap(prefix, companion_prefix, deadline_keys, counter)
        return self._maps[name]

    def _on_change(self, key: bytes) -> None:
        if withdraw := self._withdrawals.get(key[: len(first_component(key)) + 1]):
            withdraw(key)
        elif key.startswith((DEADLINES_SECTION, CUTOFFS_SECTION)):
            self._memory.withdraw_all()

    def _withdraw(self, name: str, prefix_length: int, key: bytes) -> None:
        self._memory.withdraw(slot_of(name, key[prefix_length:]))

    def _withdraw_integer(self, prefix: bytes) -> None:
        if (slot := self._integers.pop(prefix, None)) is not None:
            self._memory.withdraw(slot)

    # Statistics and recency.

    def _report_reads(self) -> None:
        if Mirror.current is not self:
            return
        keys = defaultdict(list)
        for record in self._memory.take_read_records(MAX_COLLECTED_KEYS):
            keys[record.name].append(record.key)
        for name, previous in self._hits.items():
            hits = self._memory.count_hits(self._maps[name].counter)
            self._hits[name] = hits
            if hits != previous or name in keys:
                internal_api.record_cache_reads(self._node, name, keys[name], hits - previous, 0)
