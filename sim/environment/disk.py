"""A simulated disk with lost writes, failed syncs, limited capacity and bit rot.

A process crash loses no writes, because the kernel still flushes them to disk. A power loss
discards unsynced transactions, each atomically. This matches a real node, which writes one SQLite
transaction per `Persist`: SQLite detects a torn transaction by its checksum, and discards it along
with all later transactions. A real node also stores a checksum of all records, so a simulated
process refuses to start from a disk with a corrupt record.

Like a real node, a simulated node stops when a transaction fails.
"""

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import check_non_negative, check_probability
from coterie.sim.environment.random_streams import stream
from coterie.sim.errors import SimError

SYNC_SECONDS = 0.25
"""The default delay until a transaction is synced.

The delay is long enough for a power loss to lose writes, but well below the one second after which
a write is guaranteed to survive any crash.
"""

Records = tuple[tuple[bytes, bytes | None], ...]
"""The (key, value) pairs of a transaction. A value of None deletes the key."""


class Transaction(NamedTuple):
    """A write that is waiting to be synced."""

    written_at: int
    records: Records


class DiskFault(Exception):  # noqa: N818  # An injected fault, not an error of the caller.
    """A transaction could not be saved, so the process must stop. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The fault settings of a disk."""

    sync: float = SYNC_SECONDS
    """Seconds until a transaction is safe from a power loss. Higher on a slow disk."""
    torn: float = 1.0
    """The probability that a power loss discards an unsynced transaction, and with it all later
    transactions. Lower on a disk that writes back early.
    """
    error: float = 0.0
    """The probability that a sync fails, which loses all unsynced transactions."""
    capacity: float = 0.0
    """The maximum total size of keys and values, in bytes. Zero means unlimited."""

    def __post_init__(self) -> None:
        nanoseconds(self.sync, "sync")
        check_probability(self.torn, "torn")
        check_probability(self.error, "error")
        check_non_negative(self.capacity, "capacity")


class Snapshot:
    """A copy of a disk's contents, which can be restored on any host."""

    def __init__(self, records: Mapping[bytes, bytes], source: Disk | None = None) -> None:
        self.records = dict(records)
        self.identity = object() if source is None else source.identity
        self.is_damaged = source is not None and source.is_damaged


class Disk:
    """The synced records and the unsynced transactions of a host."""

    def __init__(self, seed: int = 0, name: str = "") -> None:
        """Create an empty disk whose faults are determined by `seed` and the host's `name`."""
        self.health = Health()
        self._seed = seed
        self._name = name
        self._draw_counts: Counter[str] = Counter()
        self._synced: dict[bytes, bytes] = {}
        self._unsynced: deque[Transaction] = deque()
        self.identity = object()
        """Identifies the data directory. Copies of a directory have the same identity."""
        self.is_copy = False
        """Whether the disk was restored from a snapshot and no process has started from it yet."""
        self.is_damaged = False
        """Whether the checksum of the records is wrong."""

    @property
    def is_healthy(self) -> bool:
        """Whether the disk has the default settings, with no injected faults."""
        return self.health == Health()

    def flush(self) -> None:
        """Sync all transactions, as when a process waits for the disk."""
        while self._unsynced:
            self._sync_oldest()

    def is_synced(self, written_at: int, now: int) -> bool:
        """Return whether the transactions up to the time `written_at` survive a power loss."""
        self._sync(now)
        return not self._unsynced or self._unsynced[0].written_at > written_at

    def write(self, records: Records, now: int) -> None:
        """Write a transaction. Raise `DiskFault` if the disk is full or the sync fails."""
        self._sync(now)
        health = self.health
        if health.capacity and self._size_after(records) > health.capacity:
            raise DiskFault("the disk is full")
        if health.error and self._next_stream("sync").random() < health.error:
            # After a failed fsync, the kernel marks the dirty pages as clean and discards them.
            self._unsynced.clear()
            raise DiskFault("the disk does not sync")
        self._unsynced.append(Transaction(now, records))

    def read(self, now: int) -> dict[bytes, bytes]:
        """Return a copy of the records that a process starting now would find, sorted by key."""
        self._sync(now)
        return dict(sorted(self._all_records().items()))

    def lose_power(self, now: int) -> int:
        """Discard the first torn transaction and all later writes. Return the number discarded."""
        self._sync(now)
        random = self._next_stream("tear")
        while self._unsynced and random.random() >= self.health.torn:
            self._sync_oldest()
        lost = len(self._unsynced)
        self._unsynced.clear()
        return lost

    def wipe(self) -> None:
        """Replace the disk with an empty disk."""
        self._synced.clear()
        self._unsynced.clear()
        self.identity = object()
        self.is_copy = False
        self.is_damaged = False

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the contents of the disk with `snapshot`."""
        self.wipe()
        self._synced.update(snapshot.records)
        self.identity = snapshot.identity
        self.is_copy = True
        self.is_damaged = snapshot.is_damaged

    def rot(self, records: int, now: int) -> list[bytes]:
        """Flip one bit in each of up to `records` synced values, and return their keys."""
        self._sync(now)
        keys = sorted(key for key, value in self._synced.items() if value)
        random = self._next_stream("rot")
        corrupted_keys = random.sample(keys, min(records, len(keys)))
        for key in corrupted_keys:
            value = bytearray(self._synced[key])
            bit = random.randrange(8 * len(value))
            value[bit // 8] ^= 1 << bit % 8
            self._synced[key] = bytes(value)
            self.is_damaged = True
        return corrupted_keys

    def _next_stream(self, purpose: str) -> Random:
        """Return a fresh random stream. Draws for different purposes do not affect each other."""
        self._draw_counts[purpose] += 1
        return stream(self._seed, self._name, "disk", purpose, self._draw_counts[purpose])

    def _sync(self, now: int) -> None:
        """Sync the transactions that are old enough."""
        cutoff = now - round(self.health.sync * SECOND)
        while self._unsynced and self._unsynced[0].written_at <= cutoff:
            self._sync_oldest()

    def _sync_oldest(self) -> None:
        _apply(self._unsynced.popleft().records, self._synced)

    def _all_records(self) -> dict[bytes, bytes]:
        records = dict(self._synced)
        for transaction in self._unsynced:
            _apply(transaction.records, records)
        return records

    def _size_after(self, changes: Records) -> int:
        """Return the bytes in use after writing `changes`. This is O(n)."""
        records = self._all_records()
        _apply(changes, records)
        return sum(len(key) + len(value) for key, value in records.items())


def check_record_count(records: object) -> int:
    """Return `records` if it is a positive integer. Raise `SimError` otherwise."""
    if type(records) is not int or records < 1:
        raise SimError(f"records must be a positive integer, got {records!r}")
    return records


def _apply(changes: Records, records: dict[bytes, bytes]) -> None:
    for key, value in changes:
        if value is None:
            records.pop(key, None)
        else:
            records[key] = value
