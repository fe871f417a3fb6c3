"""Finds the applications with embedded nodes that the current user runs on this host."""

from collections.abc import Iterator
from contextlib import suppress

from coterie.agent.client import AgentSilentError, AgentUnreachableError, Client
from coterie.node import platform
from coterie.node.configuration.user_files import read_bytes
from coterie.node.local_group.runtime_dirs import (
    api_sockets,
    find_files,
    group_directories,
    is_private,
    network_namespace,
)

PROBE_TIMEOUT_SECONDS = 1.0

ATTACH_HINT = "call coterie.agent.attach(node) in the application"


def find_socket(application: str) -> str:
    """Return the `unix:` address of a live process of `application`.

    Raises:
        AgentUnreachableError: No process of the application has a socket.
        StartError: The system has no Unix sockets.
    """
    remedy = 'call coterie.agent.attach(node, http="127.0.0.1:PORT"), and pass --agent HOST:PORT'
    platform.require_unix("--application", remedy)
    busy = []
    for path in api_sockets(application):
        try:
            with Client(f"unix:{path}", timeout=PROBE_TIMEOUT_SECONDS) as process:
                process.get("healthz")
            return process.agent
        except AgentSilentError:
            busy.append(f"unix:{path}")
        except AgentUnreachableError:
            continue
    if busy:
        return busy[0]
    raise AgentUnreachableError(
        f"cannot reach the application {application!r}",
        why="none of this user's processes serves its API",
        remedy=f"{ATTACH_HINT} (a HostAgent needs only coterie[agent] installed),"
        " and run this command as the application's user",
    )


def registered_processes() -> Iterator[tuple[str, str]]:
    """Yield the directory name and the gossip address of each process, which may have exited.

    Each application has a runtime directory, in which each of its processes has a numbered slot
    file. The file holds the address of the process, and the network namespace in which it is valid.
    """
    # The name "any" is a placeholder. The directories of all applications have the same parents.
    for parent in (directory.parent for directory in group_directories("any")):
        for slot in find_files(parent, "*/[0-9]*"):
            with suppress(OSError, ValueError):
                if is_private(slot.parent):
                    address, namespace = read_bytes(slot).decode("ascii").split()
                    if namespace == network_namespace():
                        yield slot.parent.name, address
