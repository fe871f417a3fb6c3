"""Hides the framework adapters' data from anonymous clients of an embedded node's TCP port.

The key of a session is its cookie, so a client that can list the keys can log in as any user. Cache
entries, Channels and Socket.IO messages, and the keys of rate limits may contain credentials too.
Names and sizes stay visible, and so do values of other types than the maps that adapters store.

`AnonymousReader` rejects every request that names a hidden value, whatever its route. A stream that
covers many names passes its items through `redact`.
"""

from contextvars import ContextVar
from typing import Any

from coterie.crdt import LWWMap, Replicated
from coterie.crdt.store.store import INTERNAL
from coterie.gossip import UserEvent
from coterie.node.data.pickle_policy import CACHELIB, DJANGO
from coterie.node.data.subscriptions import (
    CounterChanged,
    ElementAdded,
    ElementRemoved,
    ValueChanged,
)
from coterie.node.data.watches import LazySnapshot

MAP_PREFIXES = tuple(
    f"{owner}{name} "
    for name in (CACHELIB, DJANGO, "django sessions", "starsessions")
    for owner in ("", "agent ")
)
"""The first words of the names of the adapters' maps, whether replicated or sharded.

They also cover a cache's increments, the deleted sessions, and caches with the option `AGENT`.
"""

TOPIC_PREFIXES = ("channels ", "socketio ")

LIMITER_NAMES = ("limits", "limits fixed", "limits sliding")

HIDDEN_MESSAGE = (
    "this address hides sessions, caches and other data of web frameworks;"
    " use coterie --application NAME, or set http_tokens"
)

is_anonymous = ContextVar("is_anonymous", default=False)
"""Whether the current task serves a TCP client of an embedded node that has no tokens."""


def is_hidden(name: object, kind: type[Replicated] = LWWMap) -> bool:
    """Return whether the current client must not read the `kind` of value called `name`."""
    # The node's internal values may contain the keys of other values.
    prefixes = (*MAP_PREFIXES, INTERNAL) if issubclass(kind, LWWMap) else (INTERNAL,)
    return is_anonymous.get() and isinstance(name, str) and f"{name} ".startswith(prefixes)


def redact(item: Any) -> Any:
    """Return the part of a stream's `item` that the current client may see, or None."""
    if not is_anonymous.get():
        return item
    if isinstance(item, LazySnapshot):
        return LazySnapshot(
            (name, value) for name, value in item.values if not is_hidden(name, type(value))
        )
    if isinstance(item, UserEvent):
        return None if item.topic.startswith(TOPIC_PREFIXES) else item
    if isinstance(item, CounterChanged | ElementAdded | ElementRemoved | ValueChanged):
        return None if item.name.startswith(INTERNAL) else item
    return None if is_hidden(getattr(item, "name", None)) else item
