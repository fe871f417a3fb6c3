"""Refusals: a host's answer that no process is at the port ("port unreachable"), and its worth.

A host that is up answers a datagram to a port without a process (RFC 1122, section 4.1.3.1, and RFC
4443), and quotes at least the beginning of that datagram. So a crashed process is noticed after one
round trip. A host that is gone does not answer, nor does one behind a firewall, and a process that
is only stopped keeps its port. So a refusal is a hint to hurry, never a verdict.

Anyone can forge such an answer, from any host, but only one who has seen our datagram can quote it.
An answer is dropped unless it repeats the nonce and the first sealed bytes of a probe, and from
there on nothing but that datagram. Only probes are remembered: they are sent to find out, and the
refusal of any other datagram would tell the same a little later.
"""

from __future__ import annotations

from collections import Counter, OrderedDict

from coterie.gossip.wire.envelope import HEAD_BYTES

QUOTED_BYTES = HEAD_BYTES + 16
"""The least part of a datagram that a refusal must quote. The nonce alone could be guessed: it is a
counter, and each datagram shows where it stands. The 16 sealed bytes after it cannot. Linux quotes
520 bytes over IPv4 and 1184 over IPv6."""

MAX_PROBES = 64
"""The most probes that are remembered: a minute of our own, or a burst for others. A refusal takes
one round trip; one that is too late for this is of no use."""


class Refusals:
    """Recognises our probes in what hosts quote, each once; other quotes are counted in `drops`."""

    def __init__(self, drops: Counter[str]) -> None:
        self._drops = drops
        self._sent: OrderedDict[bytes, tuple[bytes, int]] = OrderedDict()
        """The datagrams of probes, with their numbers, by their beginnings."""

    def probed(self, datagram: bytes, sequence: int) -> None:
        """Remember a datagram that carries a probe with this number."""
        self._sent[datagram[:QUOTED_BYTES]] = (datagram, sequence)
        if len(self._sent) > MAX_PROBES:
            self._sent.popitem(last=False)

    def refused(self, quoted: bytes) -> int | None:
        """A host refused a datagram, which it quotes in whole or in part: the number of the probe
        in it, if it is one of ours.
        """
        sent = self._sent.get(quoted[:QUOTED_BYTES]) if len(quoted) >= QUOTED_BYTES else None
        if sent is None or not sent[0].startswith(quoted):
            self._drops["refusal unknown"] += 1
            return None
        del self._sent[quoted[:QUOTED_BYTES]]
        return sent[1]
