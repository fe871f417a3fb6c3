"""Counts the datagrams from each host that fail to decrypt.

The usual causes are a different cluster secret, traffic from other programs, and corruption.
"""

from collections import OrderedDict
from typing import NamedTuple

from coterie.gossip.member import Address

MAX_FAILURE_SOURCES = 64
"""Maximum number of tracked hosts, which can be spoofed. The least recently seen is evicted."""


class Source(NamedTuple):
    """A host whose datagrams fail to decrypt."""

    address: Address
    """The source of the latest datagram. The port can change when the sender restarts."""
    datagrams: int
    last: int
    """The arrival time of the latest datagram, in nanoseconds."""


class DecryptFailures:
    """A bounded table of decryption failures by host."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, Source] = OrderedDict()

    def count(self, source: Address, now: int) -> None:
        """Record a datagram from `source` that failed to decrypt."""
        previous = self._sources.pop(source.host, None)
        count = 0 if previous is None else previous.datagrams
        self._sources[source.host] = Source(source, count + 1, now)
        if len(self._sources) > MAX_FAILURE_SOURCES:
            self._sources.popitem(last=False)

    def sources(self) -> list[Source]:
        """Return the tracked hosts, most recent first."""
        return list(reversed(self._sources.values()))
