"""Lists the threaded nodes of this process, and finds those that are in the way of a new node.

A trio `Node` uses this module too. Unlike `threaded/process.py`, it registers no exit handler.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any
from weakref import WeakSet

from coterie.node.configuration.config import Config, HostName, resolve_data_dir
from coterie.node.configuration.observers import effective_config
from coterie.node.errors import StartError
from coterie.node.network.addresses import is_localhost, split_join

started_nodes: WeakSet[Any] = WeakSet()
"""The threaded nodes that must leave before the process exits."""


def reject_duplicate_node(node: Any) -> None:
    """Raise `StartError` if a running node of this process has the name, port or files of `node`.

    This usually means that a notebook has rerun a cell, or that a server has reloaded a module.
    """
    for other in list(started_nodes):
        if other is not node and other._is_thread_alive and (why := _conflict(node.config, other)):
            raise StartError(
                f"the node {other.name!r} is already running in this process",
                why=why,
                remedy="call node.close() on that node first",
            )


def pending_exits(node: Any) -> Iterator[Future[None]]:
    """Yield the exits of the stopping threads that still have the name, port or files of `node`.

    A cancelled start or close returns before its thread ends, so the next start has to wait.
    """
    for other in list(started_nodes):
        thread = other._thread
        # A thread cannot end while the caller holds its node's lock.
        can_end = other._is_thread_alive and not other._lock.held_by_caller
        is_stopping = thread is not None and thread.is_stopping
        if not (is_stopping and can_end):
            continue
        has_same_name = node.config.name == other.name and _same_cluster(node.config, other)
        if other is node or has_same_name or _conflict(node.config, other):
            # An interrupt may have cut the first request short.
            thread.stop()
            yield thread.exited


def _conflict(config: Config, other: Any) -> str:
    """Describe how a node with `config` would conflict with `other`, or return an empty string."""
    config = effective_config(config)
    existing = effective_config(other.config)
    directories = {
        path and resolve_data_dir(path).resolve() for path in (config.data_dir, existing.data_dir)
    }
    has_subdirectory = config.application is not None and existing.application is not None
    if config.data_dir is not None and len(directories) == 1 and not has_subdirectory:
        return f"it has the same data directory, {str(existing.data_dir)!r}"
    if config.bind == existing.bind and any(address.port for address in config.bind_addresses):
        return f"it has the same port, {config.bind}"
    is_explicit = not isinstance(config.name, HostName)
    has_name = is_explicit and config.name == other.name and other.phase in ("new", "running")
    return "member names must be unique" if has_name and _same_cluster(config, other) else ""


def _same_cluster(config: Config, other: Any) -> bool:
    """Return whether a node with `config` would join the same cluster as `other`."""
    existing = other.config
    for setting in ("application", "cluster", "secret_bytes"):
        if getattr(config, setting) != getattr(existing, setting):
            return False
    if config.application is not None or config.cluster is not None:
        return True
    contacts = set(map(_normalize_address, existing.join))
    if other.phase == "running":
        contacts.update((member.address.host, member.address.port) for member in other.members())
    return not contacts.isdisjoint(map(_normalize_address, config.join))


def _normalize_address(join: str) -> tuple[str, int]:
    """Split a join address into host and port, mapping all names of this host to 127.0.0.1."""
    host, port = split_join(join)
    return ("127.0.0.1" if is_localhost(host) else host), port
