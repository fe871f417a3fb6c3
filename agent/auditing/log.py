"""The audit log of an agent: who changed what, and when.

It holds no values. Names and keys are in it as hashes with a salt each, which an erasure deletes
(`salts.py`). `hash_chain.py` has the form of its lines, and `reading.py` finds and checks them.
"""

from __future__ import annotations

import logging
import math
import pwd
import sqlite3
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio

from coterie.agent.auditing.hash_chain import ChainFile, Link
from coterie.agent.auditing.inspection import LAST, noted, salts_of
from coterie.agent.auditing.salts import Salts
from coterie.node.errors import StartError
from coterie.node.log_events import log_event

log = logging.getLogger("coterie")

WARN_SECONDS = 600.0
"""Seconds between two lines about the same trouble."""

ERASE = "erase"
"""The operation that deletes salts. It leaves none itself."""

_opened: dict[Path, Audit] = {}


def audit_at(path: str | Path) -> Audit:
    """The audit log in a file, which all interfaces of an agent share. `StartError` when the file
    cannot be used.
    """
    place = Path(path).absolute()
    if place not in _opened:
        _opened[place] = Audit(place)
    return _opened[place]


class Change(NamedTuple):
    """What is noted of a request for a change."""

    at: float
    who: str | int
    """`token NAME`, `local`, or the number of a Unix user."""
    via: str
    """The interface: `http`, `grpc`, `consul`."""
    do: str
    kind: str
    """What was changed: a `map`, a `tag`; empty for the agent or the cluster."""
    name: str | None
    key: str | None
    result: str
    """The status of the answer, as the interface has it."""


class Audit:
    """The log in one file."""

    def __init__(self, path: Path) -> None:
        """Go on after its last record; `StartError` when it cannot be used."""
        self.path = path
        self.missed = 0
        """The changes since the last record that could not be written."""
        self._waiting: list[Change] = []
        self._turn = trio.Lock()
        self._thread = trio.CapacityLimiter(1)  # the threads that all share may all be waiting
        self._warned = -math.inf
        try:
            self._file = ChainFile(path)
            self._salts = Salts(salts_of(path), writes=True)
            lacks = self._file.go_on_after(noted(self._salts))
        except (OSError, ValueError, sqlite3.Error) as error:
            why = getattr(error, "strerror", None) or str(error)
            if isinstance(error, BlockingIOError):
                why = "another process writes it"
            what = f"the audit log {str(path)!r} cannot be used"
            raise StartError(what, why=why, remedy="another --audit") from None
        if lacks:
            log.error(
                "%s lacks its last %d records; see `coterie audit verify`",
                path,
                lacks,
                extra=log_event("audit.shortened", "path", "count"),
            )

    @property
    def last(self) -> Link:
        """The last record."""
        return self._file.last

    def close(self) -> None:
        _opened.pop(self.path, None)
        self._file.close()
        self._salts.close()

    async def record(
        self,
        who: str | int,
        via: str,
        do: str,
        kind: str = "",
        name: str | None = None,
        key: str | None = None,
        *,
        result: str,
    ) -> None:
        """Note a change (`Change` explains the arguments), and return when that is on the disk. It
        cannot be cancelled.

        When the disk is full, it returns all the same. The log of the agent says so, and so does
        the next record.
        """
        change = Change(time.time(), who, via, do, kind, name, key, result)
        self._waiting.append(change)
        with trio.CancelScope(shield=True):
            async with self._turn:
                if change in self._waiting:  # else it was written together with an earlier one
                    waiting, self._waiting = self._waiting, []
                    try:
                        await trio.to_thread.run_sync(self._write, waiting, limiter=self._thread)
                    except RuntimeError:  # no thread can start: there are too many
                        self._write(waiting)

    async def forget(
        self, name: str, key: Any = None, *, prefix: bool = False, names: Iterable[str] = ()
    ) -> None:
        """Delete the salts of what was erased: of a key; of a name with all keys under it; or, with
        `prefix`, of all names that begin so. The salts do not tell which do. So those stay of the
        `names` that there are, as far as they begin otherwise, and all others go.
        """
        if prefix:
            others = [each for each in names if not each.startswith(name)]
            forget = partial(self._salts.forget_others, others)
        elif key is None or isinstance(key, str):  # a key of another type has no salt
            forget = partial(self._salts.forget, name, key)
        else:
            return
        async with self._turn:
            await trio.to_thread.run_sync(forget, limiter=self._thread)

    def _write(self, changes: Sequence[Change]) -> None:
        before, missed = self.last.number, self.missed
        try:
            contents = [self._content(change) for change in changes]
            if missed:
                contents[0]["missed"] = missed
            self._file.append(contents)
            self._salts.set_note(LAST, f"{self.last.number} {self.last.hash}")
        except (OSError, sqlite3.Error) as error:
            written = self.last.number - before
            self.missed = len(changes) - written + (0 if written else missed)
            if self.missed and time.monotonic() - self._warned > WARN_SECONDS:
                self._warned = time.monotonic()
                why = getattr(error, "strerror", None) or error
                log.error(
                    "changes are missing in the audit log %s: %s",
                    self.path,
                    why,
                    extra=log_event("audit.failed", "path", "reason"),
                )
        else:
            self.missed = 0
            if missed:
                self._warned = -math.inf
                log.warning(
                    "%s is written again, and lacks %d changes",
                    self.path,
                    missed,
                    extra=log_event("audit.resumed", "path", "count"),
                )

    def _content(self, change: Change) -> dict[str, Any]:
        """A record without its place in the chain."""
        at = datetime.fromtimestamp(change.at, UTC).isoformat(timespec="milliseconds")
        content = {
            "at": at.replace("+00:00", "Z"),
            "who": _user(change.who) if isinstance(change.who, int) else change.who,
            "via": change.via,
            "do": change.do,
            "type": change.kind,
        }
        keeps = change.do != ERASE
        if change.name is not None:
            content["name"] = self._salts.hash(change.name, keeps=keeps)
            if change.key is not None:
                content["key"] = self._salts.hash(change.name, change.key, keeps=keeps)
        content["result"] = change.result
        return {field: value for field, value in content.items() if value}


def _user(number: int) -> str:
    try:
        return f"user {pwd.getpwuid(number).pw_name}"
    except KeyError:
        return f"user {number}"
