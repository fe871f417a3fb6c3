"""The disk of a host: writes lost with the power, failed syncs, a full disk, and rotten records.

A process that crashes loses no write: the kernel has it and brings it to the disk. A host that
loses power loses the transactions since the last sync, each as a whole: a real node writes one
transaction of SQLite per `Persist`, SQLite finds a torn one by its checksum, and that one and all
later ones count as never written. A real node also keeps a checksum of all records, so a process
refuses to start from a disk with a rotten record.

A node stops when its disk refuses a transaction, as the real node does.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass
from random import Random

from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import amount, probability
from coterie.sim.environment.random_streams import stream
from coterie.sim.errors import SimError

SYNC_SECONDS = 0.25
"""Seconds until a transaction is synced: late enough to lose writes, and well within the second
after which a write is promised to survive any crash."""

Records = tuple[tuple[bytes, bytes | None], ...]
"""One transaction: key and value, None to delete the key."""


class DiskFault(Exception):  # noqa: N818  # what the disk has, and not what its caller did
    """A transaction was not saved; the message says why. The process has to end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """How bad a disk is."""

    sync: float = SYNC_SECONDS
    """Seconds until a transaction is safe from a loss of power; more on a slow disk."""
    torn: float = 1.0
    """The probability that an unsynced transaction is lost with the power, and all later ones with
    it; lower for a disk that writes early."""
    error: float = 0.0
    """The probability that a sync fails. Its transaction and all unsynced ones are lost."""
    capacity: float = 0.0
    """Bytes of keys and values that the disk holds; 0: any number."""

    def __post_init__(self) -> None:
        nanoseconds(self.sync, "sync")
        probability(self.torn, "torn")
        probability(self.error, "error")
        amount(self.capacity, "capacity")


class Snapshot:
    """The content of a disk at one moment, to be put into the same host later, or into another."""

    def __init__(self, records: Mapping[bytes, bytes], source: Disk | None = None) -> None:
        self.records = dict(records)
        self.identity = object() if source is None else source.identity
        self.is_damaged = source is not None and source.is_damaged


class Disk:
    """The records on the disk, and the transactions that are not synced yet."""

    def __init__(self, seed: int = 0, name: str = "") -> None:
        """Its random numbers are drawn from the seed and the name of its host."""
        self.health = Health()
        self._seed = seed
        self._name = name
        self._asked: Counter[str] = Counter()
        self._synced: dict[bytes, bytes] = {}
        self._unsynced: deque[tuple[int, Records]] = deque()
        self.identity = object()
        """Identifies the data directory. Copies of a directory share it."""
        self.is_copy = False
        """Whether the content is from a snapshot, and no process has started from it yet."""
        self.is_damaged = False
        """Whether the checksum of the records is wrong."""

    @property
    def is_healthy(self) -> bool:
        """Whether the disk saves every transaction in the usual time."""
        return self.health == Health()

    def flush(self) -> None:
        """Sync all transactions, for a process that waits for the disk."""
        while self._unsynced:
            _apply(self._unsynced.popleft()[1], self._synced)

    def write(self, records: Records, now: int) -> None:
        """Write one transaction; `DiskFault` when the disk does not save it."""
        self._sync(now)
        health = self.health
        if health.capacity and self._size(records) > health.capacity:
            raise DiskFault("the disk is full")
        if health.error and self._luck("sync").random() < health.error:
            # After a failed fsync the kernel holds its dirty pages for clean, and drops them.
            self._unsynced.clear()
            raise DiskFault("the disk does not sync")
        self._unsynced.append((now, records))

    def read(self, now: int) -> dict[bytes, bytes]:
        """A copy of the records that a process finds when it starts now, in order of their keys."""
        self._sync(now)
        records = dict(self._synced)
        for _, transaction in self._unsynced:
            _apply(transaction, records)
        return dict(sorted(records.items()))

    def lose_power(self, now: int) -> int:
        """Lose the unsynced transactions from the first torn one on; returns their number."""
        self._sync(now)
        kept, luck = 0, self._luck("tear")
        while kept < len(self._unsynced) and luck.random() >= self.health.torn:
            kept += 1
        for _, transaction in list(self._unsynced)[:kept]:
            _apply(transaction, self._synced)
        lost = len(self._unsynced) - kept
        self._unsynced.clear()
        return lost

    def wipe(self) -> None:
        """Put in an empty disk."""
        self._synced.clear()
        self._unsynced.clear()
        self.identity, self.is_copy, self.is_damaged = object(), False, False

    def restore(self, snapshot: Snapshot) -> None:
        """Put in a disk with the content of a snapshot."""
        self.wipe()
        self._synced.update(snapshot.records)
        self.identity, self.is_copy, self.is_damaged = snapshot.identity, True, snapshot.is_damaged

    def rot(self, records: int, now: int) -> list[bytes]:
        """Flip a bit in the values of that many records; returns their keys."""
        self._sync(now)  # only synced records rot
        keys = sorted(key for key, value in self._synced.items() if value)
        luck = self._luck("rot")
        rotten = luck.sample(keys, min(records, len(keys)))
        for key in rotten:
            value = bytearray(self._synced[key])
            bit = luck.randrange(8 * len(value))
            value[bit // 8] ^= 1 << bit % 8
            self._synced[key] = bytes(value)
            self.is_damaged = True
        return rotten

    def _luck(self, what: str) -> Random:
        """The random stream of the next draw for `what`; draws for other things do not shift it."""
        self._asked[what] += 1
        return stream(self._seed, self._name, "disk", what, self._asked[what])

    def _sync(self, now: int) -> None:
        """Sync the transactions that are old enough."""
        if not self._unsynced:
            return
        until = now - round(self.health.sync * SECOND)
        while self._unsynced and self._unsynced[0][0] <= until:
            _apply(self._unsynced.popleft()[1], self._synced)

    def _size(self, records: Records) -> int:
        """Bytes in use once this transaction is saved. Costs O(n), on a disk with a capacity."""
        after = dict(self._synced)
        for _, transaction in self._unsynced:
            _apply(transaction, after)
        _apply(records, after)
        return sum(len(key) + len(value) for key, value in after.items())


def count(records: object) -> int:
    """`records`, if it is a number from 1; `SimError` otherwise."""
    if type(records) is not int or records < 1:
        raise SimError(f"records is how many, from 1, not {records!r}")
    return records


def _apply(transaction: Records, records: dict[bytes, bytes]) -> None:
    for key, value in transaction:
        if value is None:
            records.pop(key, None)
        else:
            records[key] = value
