"""Checks the datagrams on the wire: encrypted, each with its own nonce, and rejected if altered."""

from __future__ import annotations

from coterie.gossip import Peer
from coterie.gossip.wire.envelope import UNOPENED, decode_notice, nonce_of
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

NONCES_MAX = 1 << 14
"""The most nonces that are compared: minutes of a small cluster."""

MARKERS_MAX = 8
"""Limit on the user texts that are searched for in every datagram: for speed."""

MARKER_BYTES_MIN = 6
"""Least length of such a text: shorter ones would appear in ciphertext by chance."""

WINDOW = 10 * SECOND
"""Time over which the load of an idle cluster is measured; it must be idle for as long before."""

REFUSED = (*UNOPENED, "unpaired", "repeated")
"""The reasons for which an altered datagram may be dropped."""

QUIET_DATAGRAMS = 4
"""Limit on the datagrams that an idle member sends per probe interval, on average: a probe, an
answer, and as many again for attempts to reconnect to absent members.
"""


class SealingChecker:
    """Checks every datagram that is sent, and the altered ones where they arrive."""

    def __init__(self, members: int, report: Report) -> None:
        self._members = members
        self._report = report
        self._markers: dict[bytes, None] = {}
        self._nonces: dict[bytes, tuple[str, int]] = {}
        """The latest nonces, with the process that sealed with each."""
        self._altered: dict[bytes, None] = {}
        self._handed: dict[tuple[int, int], int] = {}  # altered ones, by host and boot
        self._begun = self._sent = 0
        self._previous = b""
        self.busy = 0
        """The last time that something happened for which members send more datagrams."""

    def mark(self, text: object) -> None:
        """Remember a text that a user wrote: it must not be readable on the wire."""
        data = text.encode() if isinstance(text, str) else text
        if not isinstance(data, bytes) or len(data) < MARKER_BYTES_MIN:
            return
        if len(self._markers) < MARKERS_MAX:
            self._markers[data] = None

    def sent(self, host: Host, datagram: bytes, now: int, *, calm: bool) -> None:
        """A process sends a datagram."""
        for marker in self._markers:
            if marker in datagram:
                self._report("secret", host.name, now, f"{marker!r} is readable in a datagram")
        # A notice only quotes a nonce, and a member with two addresses gets a datagram at both.
        if datagram is not self._previous and decode_notice(datagram) is None:
            self._used(nonce_of(datagram), host, now)
        self._previous = datagram
        self._sent += 1
        checks = self._report.checks
        checks["nonce"] += 1
        checks["secret"] += len(self._markers)
        if now >= self._begun + WINDOW:
            self._load(host, now, calm=calm)

    def _used(self, nonce: bytes, host: Host, now: int) -> None:
        """A process seals with this nonce."""
        process = host.name, host.boots
        before = self._nonces.get(nonce)
        if before is not None:
            detail = f"a nonce of {before[0]} in boot {before[1]} is used again by {process[0]}"
            self._report("nonce", host.name, now, f"{detail} in boot {process[1]}")
        self._nonces[nonce] = process
        if len(self._nonces) > NONCES_MAX:
            del self._nonces[next(iter(self._nonces))]

    def _load(self, host: Host, now: int, *, calm: bool) -> None:
        """Check the load of a cluster that is idle and had no faults."""
        assert host.peer is not None
        interval = host.peer._timing.probe_interval
        most = QUIET_DATAGRAMS * self._members * (1 + (now - self._begun) // interval)
        if calm and self.busy + WINDOW < self._begun and self._sent > most:
            seconds = (now - self._begun) / SECOND
            detail = f"{self._members} members sent {self._sent} datagrams in {seconds:.1f} s"
            self._report("quiet", host.name, now, detail)
        self._begun, self._sent = now, 0

    def altered(self, datagram: bytes) -> None:
        """The network altered a datagram, and is about to deliver it."""
        if decode_notice(datagram) is None:  # a notice is not sealed: any host can make one
            self._altered[datagram] = None

    def received(self, host: Host, peer: Peer, datagram: bytes, now: int) -> None:
        """A process handled a datagram."""
        if datagram not in self._altered:
            return
        process = host.index, host.boots
        handed = self._handed[process] = self._handed.get(process, 0) + 1
        self._report.checked("sealed")
        dropped = peer.statistics().dropped
        refused = sum(dropped.get(reason, 0) for reason in REFUSED)
        if refused < handed:
            detail = f"{handed} altered datagrams arrived, {refused} were rejected"
            self._report("sealed", host.name, now, detail)
