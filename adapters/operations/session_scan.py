"""Lists a map of sessions in pages, so that a long list does not delay other requests."""

from __future__ import annotations

from itertools import islice
from typing import Any

from coterie.adapters.operations.sessions import find
from coterie.adapters.shared_node import started_node
from coterie.node import internal_api
from coterie.node.concurrency.initial_data import retry_while_starting

PAGE_SESSIONS = 200


def read_page(name: str, start: str) -> tuple[dict[str, Any], str | None]:
    """Return the sessions of the map `name` from the key `start`, and the next `start` or None.

    Raises:
        NodeError: The node is starting, and the list could be incomplete.
    """
    node = started_node()
    retry_while_starting(lambda: internal_api.require_initial_data(node))

    def list_keys() -> list[str]:
        keys = (key for key, _ in node.map(name).walk(start) if isinstance(key, str))
        return [*islice(keys, PAGE_SESSIONS + 1)]

    keys = internal_api.call_locked(node, list_keys)
    next_start = keys.pop() if len(keys) > PAGE_SESSIONS else None
    # The map can still contain a deleted session, if another member has saved it concurrently.
    return {key: data for key in keys if (data := find(name, key)) is not None}, next_start
