"""Whether the records on a disk are of one moment.

When a node writes while its files are copied, the copy may be of several moments. SQLite mostly
opens it all the same. Then some records are old, and the causal context says that nothing is
missing, so no other member would ever send the changes that are lost. The same goes for pages that
a disk has lost. So each transaction also saves a sum over all records, and the next start compares
it.

Each record adds a number that is made of its CRC. A write subtracts that of the earlier record,
which SQLite returns for many keys at once: Python waits for the interpreter's lock after each row.

A sealed record adds its first bytes, which are random, and others each time that it is written.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple, Self
from zlib import crc32

RECORD = b"\0sum"
"""The key of the sum's own record, which is no part of it."""

BOOT = b"e"
"""The key of a record that grows with each start of a node, also of one that keeps no sum: versions
until 0.1 do not, and may have used the directory in between."""

LOOKED_AT = 4096
"""The bytes of a value that count, beside its length. What a write changes comes first, and SQLite
cannot return a gigabyte at once."""

EARLIER = (
    "SELECT group_concat(length(key) || ' ' || length(value) || ' ' || key"
    " || ifnull(substr(value, 1, 4096), ''), '') FROM records WHERE key IN"
)
"""Returns the earlier records of some keys, for `read`, as one text of bytes. (A part of an empty
value is NULL, and so would be the whole.)"""

_HEAD = struct.Struct(">QQQ")
_ROOM = 2**64


class TornError(sqlite3.DatabaseError):
    """The records are not of one moment."""


def add_up(records: Mapping[bytes, bytes], *, sealed: bool = False) -> int:
    """The sum of some records."""
    values = records.values()
    if sealed:
        return add_up_sealed([*values])
    return _sum(records, map(len, values), map(itemgetter(slice(LOOKED_AT)), values))


def add_up_sealed(values: Sequence[bytes]) -> int:
    """The sum of some sealed records."""
    numbers: tuple[int, ...] = struct.unpack(
        f">{len(values)}Q", b"".join([value[:8] for value in values])
    )
    return sum(numbers) % _ROOM


def read(earlier: bytes | None, *, sealed: bool) -> int:
    """The sum of what `EARLIER` returned."""
    if not earlier:
        return 0
    keys, sizes, starts = zip(*_parse(earlier), strict=True)
    return add_up_sealed(starts) if sealed else _sum(keys, sizes, starts)


def _sum(keys: Iterable[bytes], sizes: Iterable[int], starts: Iterable[bytes]) -> int:
    # Squares: the CRCs of equal changes differ by equal bits, which could cancel each other out.
    return sum([crc * crc for crc in map(crc32, starts, map(crc32, keys, sizes))]) % _ROOM


def _parse(text: bytes) -> Iterable[tuple[bytes, int, bytes]]:
    at = 0
    while at < len(text):
        key_size, size, _ = text[at : at + 42].split(b" ", 2)
        key = at + len(key_size) + len(size) + 2
        value = key + int(key_size)
        at = value + min(int(size), LOOKED_AT)
        yield text[key:value], int(size), text[value:at]


class Sum(NamedTuple):
    """The sum over all records, with what tells whether it is up to date."""

    total: int
    boot: bytes
    """The record `BOOT` at that time."""
    place: tuple[int, int]
    """Device and inode of the file: others show that it was copied."""

    def encoded(self) -> bytes:
        """The value of its record."""
        device, inode = self.place
        return _HEAD.pack(self.total % _ROOM, device % _ROOM, inode % _ROOM) + self.boot

    @classmethod
    def decoded(cls, value: bytes) -> Self:
        """The sum in a record."""
        if len(value) < _HEAD.size:
            raise TornError("malformed record of the sum")
        total, device, inode = _HEAD.unpack_from(value)
        return cls(total, value[_HEAD.size :], (device, inode))

    def check(self, saved: bytes | None) -> bool:
        """Whether the file was copied since this record was saved; `TornError` when the records are
        not those of that time. `self` is made of what was read.
        """
        if saved is None:
            return False
        there = self.decoded(saved)
        is_same = there.total == self.total % _ROOM
        if there.boot > self.boot or (there.boot == self.boot and not is_same):
            raise TornError(
                "its records are not of one moment: it was copied while a node wrote, or is damaged"
            )
        return there.place != self.place
