"""Seed files, such as `file:///etc/coterie/members`, which list one address or host name per line.

Each line behaves like an entry of `join`: a slow DNS lookup does not delay the other lines, and a
name that stops resolving keeps its last known addresses.
"""

import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import trio

from coterie.gossip import Address
from coterie.node import platform
from coterie.node.concurrency.worker_threads import run_in_thread
from coterie.node.data.user_text import decode_text
from coterie.node.errors import ConfigError
from coterie.node.logs.events import log_event
from coterie.node.network.addresses import (
    MAX_JOIN_ADDRESSES,
    SEED_FILE_PREFIX,
    SRV_PREFIX,
    split_join,
)

log = logging.getLogger("coterie")

MAX_FILE_BYTES = 1024 * 1024

RESOLVE_TIMEOUT_SECONDS = 0.5
"""How long to wait for the names in a file: half of the startup timeout in `seeds.py`. A late
result is used by the next lookup.
"""

Endpoint = tuple[str, int]
"""A host name or IP address, and a port."""


Resolve = Callable[[str, int], Awaitable[list[Address]]]
"""Returns the addresses of an endpoint, or raises `OSError`."""


async def resolve_all(
    endpoints: Iterable[Endpoint], resolve: Resolve, timeout: float
) -> tuple[dict[Endpoint, list[Address]], dict[Endpoint, str]]:
    """Resolve all `endpoints` concurrently, for at most `timeout` seconds.

    Returns the addresses of the endpoints that resolved, and an error message for the rest.
    """
    resolved: dict[Endpoint, list[Address]] = {}
    errors = dict.fromkeys(endpoints, f"no answer within {timeout:g} s")

    @trio.lowlevel.enable_ki_protection
    async def resolve_one(endpoint: Endpoint) -> None:
        try:
            resolved[endpoint] = await resolve(*endpoint)
            del errors[endpoint]
        except (OSError, UnicodeError) as error:
            # UnicodeError means that the host is not a valid name.
            errors[endpoint] = str(error)

    with trio.move_on_after(timeout):
        async with trio.open_nursery() as nursery:
            for endpoint in list(errors):
                nursery.start_soon(resolve_one, endpoint)
    return resolved, errors


class JoinFile:
    """A seed file, which is reread on every lookup."""

    def __init__(self, name: str, resolve: Resolve) -> None:
        self._name = name
        self._resolve = resolve
        self._addresses: dict[Endpoint, list[Address]] = {}
        self._errors: dict[Endpoint, str] = {}
        self._limiter = trio.CapacityLimiter(1)
        """Allows one read at a time, because a read on a network file system can hang forever."""

    async def look_up(self) -> list[Address]:
        """Return the addresses of all lines, in order. Raises `OSError` if the file is unusable."""
        endpoints = await run_in_thread(
            read_seed_file, self._name, abandon_on_cancel=True, limiter=self._limiter
        )
        resolved, errors = await resolve_all(endpoints, self._resolve, RESOLVE_TIMEOUT_SECONDS)
        for host, port in errors.keys() - self._errors:
            event = log_event("join.unresolved", "host", "file", "reason")
            error = errors[host, port]
            log.warning("cannot resolve %s in %s: %s", host, self._name, error, extra=event)
        self._addresses = {
            endpoint: resolved.get(endpoint, self._addresses.get(endpoint, []))
            for endpoint in endpoints
        }
        self._errors = errors
        return [address for addresses in self._addresses.values() for address in addresses]

    def unresolved_names(self) -> set[str]:
        """Return the hosts in the file that have never resolved."""
        return {host for (host, _), addresses in self._addresses.items() if not addresses}


def read_seed_file(file: str) -> list[Endpoint]:
    """Parse a seed file into endpoints. Raises `OSError` if the file is unusable.

    Errors give line numbers but never contents, in case the path points to the wrong file.
    """
    path = Path(platform.path_in_uri(file.removeprefix(SEED_FILE_PREFIX)))
    if path.exists() and not path.is_file():
        raise OSError("it is not a regular file")
    with path.open("rb") as opened:
        content = opened.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(f"it is larger than {MAX_FILE_BYTES:,} bytes")
    try:
        text = decode_text(content)
    except UnicodeDecodeError:
        raise OSError("it is not UTF-8") from None
    endpoints = []
    for number, line in enumerate(re.split("\r\n?|\n", text.removeprefix("\ufeff")), 1):
        if address := line.partition("#")[0].strip():
            try:
                host, port = split_join(address)
            except ConfigError:
                raise OSError(f"line {number} is not a valid address") from None
            if port == 0 and not host.startswith(SRV_PREFIX):
                raise OSError(f"line {number} has port 0 or names another file")
            endpoints.append((host, port))
    if not endpoints:
        raise OSError("it has no addresses")
    if len(endpoints) > MAX_JOIN_ADDRESSES:
        raise OSError(f"it has more than {MAX_JOIN_ADDRESSES:,} addresses")
    return endpoints
