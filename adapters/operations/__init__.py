"""The part of each adapter that runs next to the node, in a worker or in the host's agent.

No operation imports a framework, or unpickles a value. During an upgrade, workers call an agent of
the adjacent release, so the names and arguments of the operations are a wire format.
"""

from collections.abc import Callable
from typing import Any

from coterie.adapters.operations import caches, limits, sessions, topics

OPERATIONS: dict[str, Callable[..., Any]] = {
    "cache": caches.run_calls,
    "cache.write": caches.run_writes,
    "sessions.find": sessions.find,
    "sessions.save": sessions.save,
    "sessions.delete": sessions.delete,
    "sessions.read_page": sessions.read_page,
    "limits.is_running": limits.is_running,
    "limits.count": limits.count,
    "limits.window": limits.window,
    "limits.hit_sliding": limits.hit_sliding,
    "limits.clear": limits.clear,
    "limits.reset": limits.reset,
    "limits.check_exact": limits.check_exact,
    "limits.hit_exact": limits.hit_exact,
    "topics.publish": topics.publish,
}

QUICK_OPERATIONS = {"sessions.find", "sessions.save", "sessions.delete"}
QUICK_OPERATIONS |= {"limits.count", "limits.window", "limits.hit_sliding"}


def forget_handles() -> None:
    """Drop the cached handles of all operations, after their node has stopped."""
    for module in caches, limits, sessions:
        module.forget_handles()


def is_quick(operation: str, arguments: list[Any]) -> bool:
    """Return whether a call is short, and needs only the lock and the disk of a lone node."""
    if operation in ("cache", "cache.write"):
        return caches.are_quick(*arguments[-3:])
    return operation in QUICK_OPERATIONS


def is_long(operation: str, arguments: list[Any]) -> bool:
    """Return whether a call goes through all entries of a cache."""
    calls = arguments[-1] if operation in ("cache", "cache.write") else ()
    return any(call[0] in ("clear", "keys") for call in calls)
