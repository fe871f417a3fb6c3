"""Checks that datagrams are encrypted, use unique nonces, and are rejected if modified."""

from __future__ import annotations

from coterie.gossip import Peer
from coterie.gossip.wire.envelope import DECRYPT_FAILURE_REASONS, decode_notice, nonce_of
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

MAX_TRACKED_NONCES = 1 << 14
"""Maximum number of recent nonces to check for reuse. This covers minutes in a small cluster."""

MAX_MARKERS = 8
"""Maximum number of application strings to search for in every datagram, to keep runs fast."""

MIN_MARKER_BYTES = 6
"""Minimum length of a marker. Shorter strings would appear in ciphertext by chance."""

IDLE_WINDOW_NS = 10 * SECOND
"""The interval over which idle traffic is measured. The cluster must already have been idle for the
same length of time.
"""

REJECTION_REASONS = (*DECRYPT_FAILURE_REASONS, "unpaired", "repeated")
"""The drop reasons that count as rejecting a modified datagram."""

MAX_IDLE_DATAGRAMS_PER_INTERVAL = 4
"""Maximum average number of datagrams that an idle member sends per probe interval: a probe, an
ack, and two more for attempts to reconnect to absent members.
"""


class EncryptionChecker:
    """Checks every outgoing datagram, and the handling of every modified datagram."""

    def __init__(self, members: int, report: Report) -> None:
        self._members = members
        self._report = report
        self._markers: dict[bytes, None] = {}
        self._nonces: dict[bytes, tuple[str, int]] = {}
        """The process behind each of the most recent nonces."""
        self._modified: dict[bytes, None] = {}
        # The number of modified datagrams that each process has received.
        self._modified_received: dict[tuple[int, int], int] = {}
        self._window_start = self._sent_in_window = 0
        self._previous = b""
        self.last_activity = 0
        """The time of the latest activity that justifies more than idle traffic."""

    def add_marker(self, value: object) -> None:
        """Remember a string written by an application, which must never appear on the wire."""
        data = value.encode() if isinstance(value, str) else value
        if not isinstance(data, bytes) or len(data) < MIN_MARKER_BYTES:
            return
        if len(self._markers) < MAX_MARKERS:
            self._markers[data] = None

    def on_send(self, host: Host, datagram: bytes, now: int, *, calm: bool) -> None:
        """Check an outgoing datagram for plaintext and nonce reuse, and count it as traffic."""
        for marker in self._markers:
            if marker in datagram:
                self._report("secret", host.name, now, f"{marker!r} is readable in a datagram")
        # Two repetitions of a nonce are legitimate: a decryption-failure notice echoes the nonce of
        # the request, and the same datagram is sent to both addresses of a member.
        if datagram is not self._previous and decode_notice(datagram) is None:
            self._check_nonce(nonce_of(datagram), host, now)
        self._previous = datagram
        self._sent_in_window += 1
        checks = self._report.checks
        checks["nonce"] += 1
        checks["secret"] += len(self._markers)
        if now >= self._window_start + IDLE_WINDOW_NS:
            self._check_idle_traffic(host, now, calm=calm)

    def _check_nonce(self, nonce: bytes, host: Host, now: int) -> None:
        process = host.name, host.boots
        previous = self._nonces.get(nonce)
        if previous is not None:
            detail = f"a nonce of {previous[0]} in boot {previous[1]} is reused by {process[0]}"
            self._report("nonce", host.name, now, f"{detail} in boot {process[1]}")
        self._nonces[nonce] = process
        if len(self._nonces) > MAX_TRACKED_NONCES:
            del self._nonces[next(iter(self._nonces))]

    def _check_idle_traffic(self, host: Host, now: int, *, calm: bool) -> None:
        """Check the traffic in the past window if the cluster was idle and has had no faults."""
        assert host.peer is not None
        interval = host.peer._timing.probe_interval
        limit = (
            MAX_IDLE_DATAGRAMS_PER_INTERVAL
            * self._members
            * (1 + (now - self._window_start) // interval)
        )
        if (
            calm
            and self.last_activity + IDLE_WINDOW_NS < self._window_start
            and self._sent_in_window > limit
        ):
            seconds = (now - self._window_start) / SECOND
            detail = (
                f"{self._members} members sent {self._sent_in_window} datagrams in {seconds:.1f} s"
            )
            self._report("quiet", host.name, now, detail)
        self._window_start, self._sent_in_window = now, 0

    def on_modified(self, datagram: bytes) -> None:
        """Record a modified datagram just before its delivery."""
        # Decryption-failure notices are not authenticated, so any host can forge them.
        if decode_notice(datagram) is None:
            self._modified[datagram] = None

    def on_receive(self, host: Host, peer: Peer, datagram: bytes, now: int) -> None:
        """Report a process that has accepted a modified datagram."""
        if datagram not in self._modified:
            return
        process = host.index, host.boots
        received = self._modified_received[process] = self._modified_received.get(process, 0) + 1
        self._report.checked("sealed")
        dropped = peer.statistics().dropped
        rejected = sum(dropped.get(reason, 0) for reason in REJECTION_REASONS)
        if rejected < received:
            detail = f"{received} modified datagrams arrived, but only {rejected} were rejected"
            self._report("sealed", host.name, now, detail)
