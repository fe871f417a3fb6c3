"""Resolves the host names of health check targets.

An unresponsive DNS server delays every lookup by many seconds, so a check waits for DNS only when
it must. It does not wait for names in the hosts file, or for the lookups of other names. Checks of
the same name share a lookup, and fall back to the previous addresses while there is no response.
"""

import os
import socket
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path

import trio

from coterie.node.configuration.user_files import read_bytes
from coterie.node.network.seeds import Resolver
from coterie.node.platform import HOSTS_FILE

MAX_CONCURRENT_LOOKUPS = 256
"""The limit is high because a lookup at an unresponsive server occupies its thread for long."""

REFRESH_TIMEOUT_SECONDS = 1.0
"""How long to wait for a new lookup before falling back to the previous addresses."""

CACHE_SECONDS = 1.0
"""How long a result is reused. A single run of a check needs it several times."""

NO_SUCH_NAME_ERRORS = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
"""The errors that mean that a name has no address, as opposed to a failure of the server."""


class HostNames:
    """Resolves host names for all checks that run in an event loop."""

    def __init__(self) -> None:
        self._resolver = Resolver(MAX_CONCURRENT_LOOKUPS)
        self._known: dict[str, tuple[float, list[str]]] = {}
        """The time and the result of the last successful lookup of each name."""

    async def addresses(self, host: str) -> list[str]:
        """Return the addresses of `host`. Raises `OSError` if it has none."""
        try:
            return [str(ip_address(host))]
        except ValueError:
            host = host.lower()
        # The lookup keeps a final dot, which turns off the search domains.
        if local := resolve_locally(host.removesuffix(".")):
            return local
        resolved_at, previous = self._known.get(host, (0.0, []))
        if previous and trio.current_time() < resolved_at + CACHE_SECONDS:
            return previous
        with trio.move_on_after(REFRESH_TIMEOUT_SECONDS if previous else float("inf")):
            try:
                hosts = [address.host for address in await self._resolver.resolve(host, 0)]
            except socket.gaierror as error:
                if not previous or error.errno in NO_SUCH_NAME_ERRORS:
                    self._known.pop(host, None)
                    raise
            else:
                self._known[host] = trio.current_time(), hosts
                return hosts
        return previous


def resolve_locally(host: str) -> list[str]:
    """Return the addresses of `host` that are known without DNS, if any."""
    try:
        stat = os.stat(HOSTS_FILE)
        hosts = _read_hosts_file(HOSTS_FILE, stat.st_mtime_ns, stat.st_ino).get(host, [])
    except OSError:
        hosts = []
    if not hosts and (host == "localhost" or host.endswith(".localhost")):  # RFC 6761
        return ["127.0.0.1", "::1"]
    return hosts


@lru_cache(1)
def _read_hosts_file(path: Path, *_: int) -> dict[str, list[str]]:
    """Parse a hosts file into addresses by name. The extra arguments are keys for the cache."""
    addresses: dict[str, list[str]] = {}
    for line in read_bytes(path).decode(errors="replace").splitlines():
        address, *names = line.partition("#")[0].split() or [""]
        try:
            address = str(ip_address(address))
        except ValueError:
            continue
        for name in names:
            addresses.setdefault(name.lower(), []).append(address)
    return addresses


_resolver_of_run = trio.lowlevel.RunVar[HostNames]("coterie.host_names")


def host_names() -> HostNames:
    """Return the resolver of the current trio run."""
    try:
        return _resolver_of_run.get()
    except LookupError:
        _resolver_of_run.set(resolver := HostNames())
        return resolver
