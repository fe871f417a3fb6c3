"""The format of the archive, which remembers by how much removed counter parts were reset.

A reset leaves a tombstone with the totals of each part, so that only later increments count.
Suppose that a part is reset at 5, while its absent writer has already counted to 6. If the
tombstone were simply removed, the counter would read 6 instead of 1 after the writer's return. The
member that removes the tombstone therefore archives its totals, from which the tombstone can be
written again.

A part is named `LANE/REPLICA.NUMBER` after its lane and the process that created the part, or
`LANE/NUMBER` if that process also created the lane. `NUMBER` is a hexadecimal serial number.

The parts that one process has created in one lane are grouped into blocks of consecutive numbers.
Each block is one entry of an internal replicated map, with an array of increments and an array of
decrements. The archive has no names of counters.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.run_length import decode_runs, encode_runs
from coterie.crdt.core.values import Value

ARCHIVED_PARTS = "archived parts"
"""The name of the internal map."""

PARTS_PER_BLOCK = 1024

Totals = tuple[int, int]
"""The increments and the decrements of a part. Neither decreases, so later totals are greater."""

_PART_NAME = re.compile(rb"([^/]+/(?:.+\.)?)([1-9a-f][0-9a-f]{0,15})")


class Location(NamedTuple):
    """The place of a part in the archive."""

    block: str
    offset: int


def locate(part: bytes) -> Location | None:
    """Return the place for the part called `part`, or None if the part belongs to no lane."""
    match = _PART_NAME.fullmatch(part)
    if match is None:
        return None
    block, offset = divmod(int(match[2], 16), PARTS_PER_BLOCK)
    return Location(f"{match[1].decode()}{block:x}", offset)


def encode_block(totals: Mapping[int, Totals]) -> Value:
    """Return the map value for a block, given the totals by offset."""
    increments = {offset: up for offset, (up, _) in totals.items() if up}
    decrements = {offset: down for offset, (_, down) in totals.items() if down}
    return [encode_runs(increments), encode_runs(decrements)]


def decode_block(versions: Iterable[Value]) -> dict[int, Totals]:
    """Return the greatest totals in the concurrent `versions` of a block. Skip malformed values."""
    merged: dict[int, Totals] = {}
    for version in versions:
        match version:
            case [bytes(increments), bytes(decrements), *_]:
                with suppress(CrdtError):
                    merged = merge_totals(_decode_arrays(increments, decrements), merged)
    return merged


def merge_totals(left: Mapping[int, Totals], right: Mapping[int, Totals]) -> dict[int, Totals]:
    """Return the greater totals for each offset."""
    later = {offset: new for offset, new in right.items() if new > left.get(offset, (0, 0))}
    return {**left, **later}


@lru_cache(32)
def _decode_arrays(increments: bytes, decrements: bytes) -> Mapping[int, Totals]:
    up = decode_runs(increments, PARTS_PER_BLOCK)
    down = decode_runs(decrements, PARTS_PER_BLOCK)
    return {offset: (up.get(offset, 0), down.get(offset, 0)) for offset in up | down}
