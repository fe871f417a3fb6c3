"""Audit logs as files: which records are about a name, and whether they are as they were written.

No agent is needed. Where one runs, it may go on writing meanwhile.
"""

from __future__ import annotations

import json
import math
import re
import sqlite3
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from coterie.agent.auditing.hash_chain import BrokenChainError, Chain, Link, link_of
from coterie.agent.auditing.salts import Salts
from coterie.node.errors import NodeError

LAST = "last record"
"""What the file of the salts notes after each record, so that a cut end of the log is noticed."""


def salts_of(path: Path) -> Path:
    """The file with the salts of a log."""
    return Path(f"{path}.salts")


SALTS = re.compile(r"(.*\.salts)(-wal|-shm|-journal)?")
"""The names of the files with salts, and of those that SQLite keeps beside them."""


def in_order(paths: Sequence[Path]) -> tuple[list[Path], Path]:
    """Logs in the order of their records, and the file with their salts. A shell that expands
    ``audit.log*`` names the latest log first, and the salts among them.
    """
    salts = [Path(found[1]) for path in paths if (found := SALTS.fullmatch(str(path)))]
    files = [path for path in paths if not SALTS.fullmatch(str(path))]
    if not files:
        raise NodeError(f"{str(paths[0])!r} is no audit log", remedy="the log beside it")
    places, place = {}, math.inf
    for file in reversed(files):  # one without a record stays before the file that follows it
        places[file] = place = _first(file) or place
    files.sort(key=places.__getitem__)
    return files, salts[0] if salts else salts_of(files[-1])


def _first(file: Path) -> int:
    """The number of the first record; 0 when there is none."""
    with closing(lines_of(file)) as lines:
        return next((link.number for link in map(link_of, lines) if link), 0)


def noted(salts: Salts) -> Link:
    """The last record that was noted beside the salts."""
    number, _, digest = str(salts.note(LAST) or "0 ").partition(" ")
    return Link(int(number), digest)


def latest(files: Sequence[Path], name: str | None, key: str | None, most: int) -> list[Any]:
    """The latest records about a name, or about a key under it; of all without a name. What changed
    all keys of a name has changed each. `LookupError` when there is no salt for the name.
    """
    files, beside = in_order(files)
    hashed = below = None
    if name is not None:
        salts = Salts(beside, writes=False)
        try:
            hashed, below = salts.find(name), None if key is None else salts.find(name, key)
        finally:
            salts.close()
        if hashed is None:
            why = "nothing was, or it was erased"
            raise LookupError(f"no record can be told to be about {name!r}: {why}")
    mark = (hashed or "").encode()
    found: deque[Any] = deque(maxlen=most)
    for file in files:
        for line in lines_of(file):
            if mark in line and link_of(line):
                record = json.loads(line)
                if key is None or record.get("key") in (None, below):
                    found.append(record)
    return list(found)


def lines_of(file: Path) -> Generator[bytes, None, None]:
    """The lines of a log, which may be compressed; `NodeError` when that is damaged."""
    if file.suffix != ".gz":
        with file.open("rb") as plain:
            yield from plain
        return
    import gzip
    import zlib

    try:
        with gzip.open(file) as unpacked:
            yield from unpacked
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise NodeError(f"{str(file)!r} cannot be unpacked", why=str(error)) from None


class Findings(NamedTuple):
    """What a check of logs has found."""

    first: int
    last: int
    """The numbers of the records that are right; 0 when there are none."""
    hash: str
    """That of the last one."""
    broken: str
    """Where the first record is that is not as it was written, and why; empty when all are."""
    unknown: list[str]
    """What could not be checked."""


def checked(files: Sequence[Path], expected: str | None = None) -> Findings:
    """Check logs. One of them has to have the record with the `expected` hash, if there is one."""
    files, beside = in_order(files)
    chain, broken, unknown = Chain(), "", []
    with suppress(sqlite3.Error):
        salts = Salts(beside, writes=False)
        chain.noted = noted(salts)
        salts.close()
    if chain.noted is None:
        unknown.append(f"{beside} cannot be read, so a cut end would not be noticed")
    where = files[0], 0
    try:
        for file in files:
            where = file, 0
            for number, line in enumerate(lines_of(file), 1):
                where = file, number
                chain.follow(line)
                expected = None if expected == chain.last.hash else expected
        chain.end()
        if expected is not None:
            broken = f"no record has the hash {expected}"
    except BrokenChainError as error:
        broken = f"{where[0]}, line {where[1] - error.lines_back}: {error}"
    return Findings(chain.first, *chain.last, broken, unknown)
