"""Who sends datagrams that do not open: with another secret, of other programs, or damaged."""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from .member import Address

SOURCES_MAX = 64
"""The most hosts that are counted one by one. Any host can make up the addresses of others, so the
one that was silent longest is forgotten."""


class Source(NamedTuple):
    """A host that sends what does not open."""

    address: Address
    """Where the last datagram came from: each start of a process may have another port."""
    datagrams: int
    last: int
    """The time of the last one, in nanoseconds."""


class Unopened:
    """Counts datagrams that do not open, for each host."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, Source] = OrderedDict()

    def count(self, source: Address, now: int) -> None:
        """A datagram came that does not open."""
        known = self._sources.pop(source.host, None)
        before = 0 if known is None else known.datagrams
        self._sources[source.host] = Source(source, before + 1, now)
        if len(self._sources) > SOURCES_MAX:
            self._sources.popitem(last=False)

    def sources(self) -> list[Source]:
        """The hosts, the latest first."""
        return [*reversed(self._sources.values())]
