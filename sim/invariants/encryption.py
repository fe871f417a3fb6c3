"""Checks that datagrams are encrypted, use unique nonces, and are rejected if modified.

The checker sees every datagram, so it also checks that an idle cluster sends only a few of them.
"""

from collections import Counter
from zlib import crc32

from coterie.gossip import Peer
from coterie.gossip.members.seed_watch import BEACON_INTERVAL_NS
from coterie.gossip.wire.envelope import DECRYPT_FAILURE_REASONS, decode_notice, nonce_of
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id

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
        self._nonce_users: dict[bytes, tuple[str, int, int]] = {}
        """The host name, boot number and datagram checksum of each recent nonce, oldest first."""
        self._modified: set[bytes] = set()
        self._modified_received: Counter[ProcessId] = Counter()
        self._window_start = 0
        self._sent_in_window = 0
        self.last_activity = 0
        """The time of the latest activity that justifies more than idle traffic.

        The simulator sets this when a process starts or exits, and on every write, membership
        event, user event, and action of an application or operator.
        """

    def add_marker(self, value: object) -> None:
        """Remember a string written by an application, which must never appear on the wire."""
        data = value.encode() if isinstance(value, str) else value
        if not isinstance(data, bytes) or len(data) < MIN_MARKER_BYTES:
            return
        if len(self._markers) < MAX_MARKERS:
            self._markers[data] = None

    def on_send(self, host: Host, datagram: bytes, now: int, *, fault_free: bool) -> None:
        """Check an outgoing datagram for plaintext and nonce reuse, and count it as traffic."""
        for marker in self._markers:
            if marker in datagram:
                detail = f"{marker!r} is readable in a datagram"
                self._report(Rule.NO_PLAINTEXT, host.name, now, detail)
        # Two repetitions of a nonce are legitimate: a decryption-failure notice echoes the nonce of
        # the request, and a process sends the same datagram to both addresses of a member.
        if decode_notice(datagram) is None:
            self._check_nonce(datagram, host, now)
        self._sent_in_window += 1
        self._report.checks[Rule.UNIQUE_NONCES] += 1
        self._report.checks[Rule.NO_PLAINTEXT] += len(self._markers)
        if now >= self._window_start + IDLE_WINDOW_NS:
            self._check_idle_traffic(host, now, fault_free=fault_free)

    def _check_nonce(self, datagram: bytes, host: Host, now: int) -> None:
        nonce = nonce_of(datagram)
        use = host.name, host.boots, crc32(datagram)
        if self._nonce_users.get(nonce, use) != use:
            name, boot, _ = self._nonce_users[nonce]
            detail = f"a nonce of {name} in boot {boot} is reused by {host.name}"
            self._report(Rule.UNIQUE_NONCES, host.name, now, f"{detail} in boot {host.boots}")
        self._nonce_users[nonce] = use
        if len(self._nonce_users) > MAX_TRACKED_NONCES:
            del self._nonce_users[next(iter(self._nonce_users))]

    def _check_idle_traffic(self, host: Host, now: int, *, fault_free: bool) -> None:
        """Check the traffic in the past window if the cluster was idle and has had no faults."""
        duration = now - self._window_start
        sent = self._sent_in_window
        probe_interval = host.process.components.timing.probe_interval
        intervals = 1 + duration // probe_interval
        limit = MAX_IDLE_DATAGRAMS_PER_INTERVAL * self._members * intervals
        if probe_interval > BEACON_INTERVAL_NS:
            # One member sends beacons to the seed, however rare the probes are.
            limit += 1 + duration // BEACON_INTERVAL_NS
        was_idle = self.last_activity + IDLE_WINDOW_NS < self._window_start
        if fault_free and was_idle and sent > limit:
            detail = f"{self._members} members sent {sent} datagrams in {duration / SECOND:.1f} s"
            self._report(Rule.LOW_IDLE_TRAFFIC, host.name, now, detail)
        self._window_start = now
        self._sent_in_window = 0

    def on_modified(self, datagram: bytes) -> None:
        """Record a modified datagram just before its delivery."""
        # Decryption-failure notices are not authenticated, so anyone can forge them (MEMBER-18).
        if decode_notice(datagram) is None:
            self._modified.add(datagram)

    def on_receive(self, host: Host, peer: Peer, datagram: bytes, now: int) -> None:
        """Report a process that has accepted a modified datagram."""
        if datagram not in self._modified:
            return
        self._modified_received[process_id(host)] += 1
        received = self._modified_received[process_id(host)]
        self._report.checked(Rule.FORGERY_REJECTED)
        dropped = peer.statistics().dropped
        rejected = sum(dropped.get(reason, 0) for reason in REJECTION_REASONS)
        if rejected < received:
            detail = f"{received} modified datagrams arrived, but only {rejected} were rejected"
            self._report(Rule.FORGERY_REJECTED, host.name, now, detail)
