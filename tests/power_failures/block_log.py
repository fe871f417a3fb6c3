"""Keeps the writes and flushes of all drives, and the facts of the workload, in one order."""

import json
import struct
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

SCRATCH = Path("/run/power")
"""The directory of the log and the disk images. It is in memory, and exists only in the sandbox."""

LOG = SCRATCH / "log"

HEADER = struct.Struct("BBQI")
"""The kind, the disk, the offset and the length of the data."""


class Kind(IntEnum):
    WRITE = 0
    FLUSH = 1
    FACTS = 2


class Event(NamedTuple):
    kind: Kind
    disk: int = 0
    offset: int = 0
    data: bytes = b""

    @property
    def facts(self):
        return json.loads(self.data) if self.kind is Kind.FACTS else {}


def append(event):
    # Several processes append, so a record that took two system calls could be split.
    with LOG.open("ab", buffering=0) as file:
        file.write(HEADER.pack(event.kind, event.disk, event.offset, len(event.data)) + event.data)


def confirm(**facts):
    """Log `facts` that must hold after any later power failure. A later value replaces an older."""
    append(Event(Kind.FACTS, data=json.dumps(facts).encode()))


def take_events():
    """Return the logged events, and remove the log."""
    events = []
    with LOG.open("rb") as file:
        while header := file.read(HEADER.size):
            kind, disk, offset, length = HEADER.unpack(header)
            events.append(Event(Kind(kind), disk, offset, file.read(length)))
    LOG.unlink()
    return events
