"""Remembers recent atomic operations, so that a retried operation is applied at most once.

An entry can reach a member without the IDs of the operations that produced it, for example through
a repair. An unknown ID therefore does not prove that an operation has not been applied. Each record
also links the timestamp of its write to the timestamp of the entry that it replaced. An operation
never writes below its fence, so it is certainly not part of an entry if these links lead from the
entry to a timestamp below the fence. Forgetting a record only breaks such a chain.

For example, an increment with the fence 100 is retried on an entry with the timestamp 130. With
records of 90 -> 120 and 120 -> 130, both for other operations, the increment can be applied. If the
first record is missing, the write at 120 may have been the increment itself.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple
from zlib import crc32

MAX_REMEMBERED_OPERATIONS = 2**16
"""Maximum number of records. The oldest record is evicted first."""

TIMESTAMP_SPREAD_NS = 2**16


class AppliedOperation(NamedTuple):
    """An atomic operation that has changed an entry. The field order is part of the wire format."""

    id: str
    result: Any
    stamp: int
    previous_stamp: int


class OperationHistory:
    """The atomic operations that this member has executed or received recently."""

    def __init__(self) -> None:
        self._records: OrderedDict[tuple[bytes, int], tuple[AppliedOperation, int]] = OrderedDict()
        """Each operation and the time until which it is kept, by key and timestamp."""
        self._by_id: dict[str, AppliedOperation] = {}

    def add(self, key: bytes, operation: AppliedOperation, kept_until: int, now: int) -> None:
        """Remember `operation` on `key` until the time `kept_until`."""
        records = self._records
        recorded, _ = records.setdefault((key, operation.stamp), (operation, kept_until))
        if recorded is operation:
            self._by_id[operation.id] = operation
        while records:
            oldest, oldest_until = next(iter(records.values()))
            if oldest_until >= now and len(records) <= MAX_REMEMBERED_OPERATIONS:
                break
            records.popitem(last=False)
            if self._by_id.get(oldest.id) is oldest:
                del self._by_id[oldest.id]

    def erase(self, is_selected: Callable[[bytes], bool], max_stamp: int) -> None:
        """Forget the operations with a timestamp up to `max_stamp` on the selected keys."""
        for key, stamp in list(self._records):
            if stamp <= max_stamp and is_selected(key):
                operation, _ = self._records.pop((key, stamp))
                self._by_id.pop(operation.id, None)

    def get(self, operation_id: str) -> AppliedOperation | None:
        """Return the record of an operation, or None if it is unknown."""
        return self._by_id.get(operation_id)

    def excludes(self, key: bytes, stamp: int, fence: int) -> bool:
        """Return whether the entry written at `stamp` cannot include an unknown operation.

        `fence` is the lowest timestamp with which that operation could have been applied.
        """
        while stamp >= fence:
            operation, _ = self._records.get((key, stamp), (None, 0))
            if operation is None or operation.previous_stamp >= stamp:
                return False
            stamp = operation.previous_stamp
        return True


def next_stamp(operation_id: str, requested: int, previous: int) -> int:
    """Return the timestamp for an operation on an entry with the timestamp `previous`.

    Records are found by timestamp. An offset derived from the ID makes it unlikely that two
    concurrent operations on the same entry get the same timestamp.
    """
    spread = crc32(f"{operation_id} {previous}".encode()) % TIMESTAMP_SPREAD_NS
    return max(requested, previous) + 1 + spread
