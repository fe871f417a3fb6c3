"""Erasing data everywhere, as laws on personal data want it.

A removal alone takes values out of memory. Their keys stay in the logs until all members have seen
it, and on a disk the bytes stay within pages and in SQLite's own log. So the member that erases
asks all others to answer when nothing is left there either. While another program reads the
database, its log cannot be emptied, and the answer has to wait.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from coterie.crdt import CausalContext, Store
from coterie.node.log_events import log_event
from coterie.node.storage.disk import Disk

log = logging.getLogger("coterie")

ERASED = "coterie.erased"
"""The topic of the query by which a member asks the others whether nothing is left."""

LOOK_AGAIN = 0.1
"""Seconds between two looks whether the log was cut, and between two attempts to empty SQLite's."""

KEPT = "what was erased is still in the data directory: %s"
READ = "another program reads state.db"


@dataclass(frozen=True, slots=True)
class Erasure:
    """What is known of an erasure when its time is up."""

    complete: bool
    """Whether nothing is left at any member."""
    waiting: tuple[str, ...]
    """The members that have not confirmed it, by name: the failed ones too."""


async def is_gone(
    store: Store, disk: Disk | None, save: Callable[[], None], seen: Any, purge: Callable[[], None]
) -> bool:
    """Return True when nothing is left here of what was removed up to a `mark`, and False when the
    disk does not allow that. `save` gives the disk what it lacks, and `purge` removes the
    tombstones of the erased counters.
    """
    replica, last = seen
    removed = CausalContext([(str(replica), 1, int(last))] if last else [])
    while not store.stable.covers(removed):  # noqa: ASYNC110  # it has no event
        await trio.sleep(LOOK_AGAIN)
    # By now, all removals are here. But the log has the keys of those that another member lacks.
    await _until_log_is_truncated(store)
    purge()
    await _until_log_is_truncated(store)
    store.history.clear()
    save()
    if disk is not None:
        await disk.flush()
        return await _leave_nothing(disk)
    return True


async def _until_log_is_truncated(store: Store) -> None:
    """Return when all members have seen the updates that are in the log now."""
    logged = CausalContext((name, 1, max(log)) for name, log in store.log.items() if log)
    while store.unlogged or not store.stable.covers(logged):  # noqa: ASYNC110
        await trio.sleep(LOOK_AGAIN)


async def _leave_nothing(disk: Disk) -> bool:
    """Return True when the files have nothing of what was removed before."""
    if failure := await disk.rewrite():
        log.warning(KEPT, failure, extra=log_event("data.not_erased", "reason"))
        return False
    if not await disk.scrub():
        log.warning(KEPT, READ, extra=log_event("data.not_erased", "reason"))
        while not await disk.scrub():  # noqa: ASYNC110  # a program that ends is no event here
            await trio.sleep(LOOK_AGAIN)
    return True
