"""Files of addresses to join, `file:///etc/coterie/members`: an address or a name in each line.

A line is like an entry of `join` itself: a name that does not answer holds up no other line, and
one that cannot be resolved any more keeps its last addresses.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import trio

from coterie.gossip import Address
from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event
from coterie.node.network.addresses import FILE, JOIN_MAX, SRV, split_join

log = logging.getLogger("coterie")

BYTES_MAX = 1024 * 1024
"""The largest file."""

PATIENCE = 0.5
"""Seconds for which the other lines wait for a name: half of what a start waits. An answer that
comes later is used the next time."""

Place = tuple[str, int]
"""A host, as a name or an IP address, and a port."""


Resolve = Callable[[str, int], Awaitable[list[Address]]]
"""Returns the addresses behind a place, or raises `OSError`."""


async def look_up_all(
    places: Iterable[Place], resolve: Resolve, patience: float
) -> tuple[dict[Place, list[Address]], dict[Place, str]]:
    """Look up all places at the same time, for so many seconds: the addresses behind each, and why
    others have none.
    """
    found: dict[Place, list[Address]] = {}
    troubles = dict.fromkeys(places, f"no answer within {patience:g} s")

    async def look_up_one(place: Place) -> None:
        try:
            found[place] = await resolve(*place)
            del troubles[place]
        except (OSError, UnicodeError) as error:  # UnicodeError: it cannot be a name at all
            troubles[place] = str(error)

    with trio.move_on_after(patience):
        async with trio.open_nursery() as nursery:
            for place in list(troubles):
                nursery.start_soon(look_up_one, place)
    return found, troubles


class JoinFile:
    """One such file, which is read anew with each look-up."""

    def __init__(self, name: str, resolve: Resolve) -> None:
        self._name = name
        self._resolve = resolve
        self._behind: dict[Place, list[Address]] = {}
        self._troubles: dict[Place, str] = {}
        self._thread = trio.CapacityLimiter(1)
        """One at a time: a file of another machine may take for ever."""

    async def look_up(self) -> list[Address]:
        """The addresses of all lines, in order; `OSError` when the file cannot be used."""
        places = await trio.to_thread.run_sync(
            lines_of, self._name, abandon_on_cancel=True, limiter=self._thread
        )
        found, troubles = await look_up_all(places, self._resolve, PATIENCE)
        for place in troubles.keys() - self._troubles:
            text = "%s in %s cannot be resolved: %s"
            log.warning(
                text,
                place[0],
                self._name,
                troubles[place],
                extra=log_event("join.unresolved", "host", "file", "reason"),
            )
        self._behind = {place: found.get(place, self._behind.get(place, [])) for place in places}
        self._troubles = troubles
        return [address for behind in self._behind.values() for address in behind]


def lines_of(file: str) -> list[Place]:
    """The places in a file; `OSError` when it cannot be used. It names lines by their number, for
    the file may be another one than was meant.
    """
    path = Path(file.removeprefix(FILE))
    if path.exists() and not path.is_file():
        raise OSError("it is no regular file")
    with path.open("rb") as opened:
        content = opened.read(BYTES_MAX + 1)
    if len(content) > BYTES_MAX:
        raise OSError(f"it has more than {BYTES_MAX:,} bytes")
    try:
        text = content.decode(json.detect_encoding(content))
    except UnicodeDecodeError:
        raise OSError("it is not UTF-8") from None
    places = []
    for number, line in enumerate(text.removeprefix("\ufeff").split("\n"), 1):
        if address := line.partition("#")[0].strip():
            try:
                place = split_join(address)
            except ConfigError:
                raise OSError(f"line {number} has no address") from None
            if place[1] == 0 and not place[0].startswith(SRV):
                raise OSError(f"line {number} cannot be called")
            places.append(place)
    if not places:
        raise OSError("it has no addresses")
    if len(places) > JOIN_MAX:
        raise OSError(f"it has more than {JOIN_MAX:,} addresses")
    return places
