"""Erases data from every member, as privacy laws require.

A plain removal only drops the values from memory. Their keys stay in the delta logs until every
member has seen the removal, and on disk the bytes survive in database pages and in SQLite's
write-ahead log. The erasing member therefore sends a query, which each member answers once those
traces are gone too. The write-ahead log cannot be truncated while another program is reading the
database, which delays the answer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from coterie.crdt import CausalContext, Store
from coterie.crdt.store_format import clear_decoder_caches
from coterie.node.logs.events import log_event
from coterie.node.storage.disk import Disk

log = logging.getLogger("coterie")

ERASURE_TOPIC = "coterie.erased"
"""The topic of the query that asks members to confirm an erasure."""

POLL_INTERVAL_SECONDS = 0.1
"""The interval for polling the delta log, and for retrying to truncate SQLite's write-ahead log."""

NOT_ERASED_MESSAGE = "erased data is still in the data directory: %s"
READER_BUSY_REASON = "another program is reading state.db"


@dataclass(frozen=True, slots=True)
class Erasure:
    """The status of an erasure when it completed or timed out."""

    complete: bool
    """Whether every member has confirmed that the data is gone."""
    waiting: tuple[str, ...]
    """The names of the members that have not confirmed the erasure, including failed members."""


async def wait_until_erased(
    store: Store,
    disk: Disk | None,
    save: Callable[[], None],
    barrier: Any,
    purge: Callable[[], None],
) -> bool:
    """Wait until this member has no trace of the data that was removed up to the dot `barrier`.

    Returns False if the database cannot be rewritten. `save` queues unsaved changes for the disk,
    and `purge` removes the invisible leaves of the erased value.
    """
    replica, last = barrier
    removed = CausalContext([(str(replica), 1, int(last))] if last else [])
    # The store has no event to wait on.
    while not store.stable.covers(removed):  # noqa: ASYNC110
        await trio.sleep(POLL_INTERVAL_SECONDS)
    # All removals have arrived, but the delta log keeps their keys until all members have them.
    await _until_log_is_truncated(store)
    purge()
    await _until_log_is_truncated(store)
    store.history.clear()
    store.short_contexts.clear_collected()
    clear_decoder_caches()
    store.expiries.compact()
    save()
    if disk is not None:
        await disk.flush()
        return await _wipe_files(disk)
    return True


async def _until_log_is_truncated(store: Store) -> None:
    """Wait until every member has seen the updates that are currently in the delta log."""
    logged = CausalContext((name, 1, max(log)) for name, log in store.log.items() if log)
    while store.unlogged_keys or not store.stable.covers(logged):  # noqa: ASYNC110
        await trio.sleep(POLL_INTERVAL_SECONDS)


async def _wipe_files(disk: Disk) -> bool:
    """Wipe removed records from the database files, and return whether that succeeded."""
    if failure := await disk.rewrite():
        log.warning(NOT_ERASED_MESSAGE, failure, extra=log_event("data.not_erased", "reason"))
        return False
    if not await disk.scrub():
        log.warning(
            NOT_ERASED_MESSAGE, READER_BUSY_REASON, extra=log_event("data.not_erased", "reason")
        )
        # There is no notification when the reader exits, so poll.
        while not await disk.scrub():  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_SECONDS)
    return True
