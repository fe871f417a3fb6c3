"""What each member tells others of its process, for `coterie doctor` and `coterie top`."""

from __future__ import annotations

import os
import resource
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.gossip import Peer

VITALS = "coterie.vitals"
"""The topic of the query that asks members for them. Its payload is the question's own padding, and
as many bytes are added to the answer."""

PADDING_MAX = 640
"""Bytes that leave room for the rest, up to 145, in an answer, which has up to 800."""


def vitals(peer: Peer, padding: object = b"") -> dict[str, Any]:
    """The clock, and counts since the start. Times are in nanoseconds."""
    statistics, late = peer.statistics(), peer.lateness
    more = min(len(padding), PADDING_MAX) if isinstance(padding, bytes) else 0
    return {
        "clock": time.time_ns(),
        "cpu": time.process_time_ns(),
        "memory": memory(),
        "late": late.total,
        "timers": sum(late.counts),
        "sent": statistics.datagrams_sent,
        "received": statistics.datagrams_received,
        "entries": len(peer.store.entries),
        "writes": peer.store.context.last(peer.store.replica),
        "padding": bytes(more),
    }


def memory() -> int:
    """The bytes of memory that this process has; where the system does not tell, the most that it
    had.
    """
    with suppress(OSError, ValueError):
        pages = Path("/proc/self/statm").read_text("ascii").split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024
