"""The limits of a node: when it is full, and what it refuses then."""

from __future__ import annotations

import logging
from collections.abc import Callable

from coterie.crdt import Store
from coterie.crdt.write_limits import Limits
from coterie.node.config import Config
from coterie.node.log_events import log_event
from coterie.node.storage.disk import Disk

log = logging.getLogger("coterie")

NEARLY = 0.8
"""The part of a limit from which on the log warns of it."""


def limits_of(
    config: Config, store: Store, disk: Disk | None, sharded: Callable[[], int] = lambda: 0
) -> Limits | None:
    """The limits that a configuration sets for a store; None when it sets none. `sharded` are the
    bytes of the entries of sharded maps, which count too.
    """
    if (config.memory_limit, config.disk_limit, config.max_key, config.max_value) == (None,) * 4:
        return None
    warned: dict[str, None] = {}

    def full() -> str:
        """Why this node is full; empty when it is not."""
        sizes = [("memory_limit", store.hashes.measure() + sharded(), config.memory_limit)]
        sizes += [("disk_limit", disk.used, config.disk_limit)] if disk is not None else []
        for field, size, limit in sizes:
            if not isinstance(limit, int) or size < NEARLY * limit:
                warned.pop(field, None)
                continue
            if field not in warned:
                warned[field] = None
                log.warning(
                    "this node has %d bytes of data, and %s is %d",
                    size,
                    field,
                    limit,
                    extra=log_event("data.nearly_full", "size", "setting", "limit"),
                )
            if size >= limit:
                return f"this node is full, with {size} bytes of data ({field} is {limit})"
        return ""

    # The configuration has made numbers of them.
    return Limits(key=config.max_key, value=config.max_value, full=full)  # type: ignore[arg-type]
