"""Carries datagrams and ICMP errors between hosts, by scheduling their arrivals.

`Routes` finds the host behind an address, and `Network` decides whether, when and in what form a
datagram arrives there. The driver handles the arrival itself.
"""

from collections.abc import Callable, Sequence

from coterie.gossip import Address
from coterie.sim.environment.event_queue import EventQueue
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import ICMP_QUOTED_BYTES, Network
from coterie.sim.environment.routes import Routes
from coterie.sim.environment.trace import Kind
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.invariants import Checkers
from coterie.sim.recorder import Recorder


class Transit:
    """Turns each sent datagram into calls of `on_datagram` and `on_icmp_error` at later times.

    Args:
        queue: The event queue of the run.
        recorder: Records lost datagrams and NAT rebinds.
        checkers: Receives every sent datagram.
        network: The links between the hosts.
        hosts: All hosts, by index.
        wiretap: Receives the session keys, or None if the run keeps no log to decrypt.
        on_datagram: `Driver._on_datagram`.
        on_icmp_error: `Driver._on_icmp_error`.
    """

    def __init__(
        self,
        queue: EventQueue,
        recorder: Recorder,
        checkers: Checkers,
        network: Network,
        hosts: Sequence[Host],
        *,
        wiretap: Wiretap | None,
        on_datagram: Callable[[Host, bytes, Host, Address, Address, int], None],
        on_icmp_error: Callable[[Host, bytes, Host, Address, int], None],
    ) -> None:
        self._queue = queue
        self._recorder = recorder
        self._checkers = checkers
        self._network = network
        self._hosts = hosts
        self._wiretap = wiretap
        self._on_datagram = on_datagram
        self._on_icmp_error = on_icmp_error
        self.routes = Routes(hosts)
        self.sent_count = 0
        """The number of datagrams sent so far, including lost datagrams."""
        network.on_rebind = self._on_nat_rebind

    def send(self, sender: Host, datagram: bytes, address: Address) -> None:
        """Schedule the arrivals of `datagram` at `address`, or record that it is lost."""
        self.sent_count += 1
        now = self._queue.now
        recorder = self._recorder
        if self._wiretap is not None:
            self._wiretap.on_sent(sender.process, datagram)
        self._checkers.encryption.on_send(sender, datagram, now, fault_free=recorder.is_fault_free)
        if address not in self.routes.hosts_by_address:
            loss = recorder.record(Kind.LOSE, sender, datagram)
            firewalled = self.routes.rejecting_addresses.get(address)
            if firewalled is not None and firewalled.powered:
                self.send_icmp_error(firewalled, datagram, sender.source_address, address, loss)
            return
        target = self.routes.hosts_by_address[address]
        arrivals = self._network.carry(sender.index, target.index, datagram, now)
        if not self._network.is_intact:
            self._maybe_schedule_replay(sender, target, datagram)
        if not arrivals:
            self._lose(sender, target, datagram, address)
        source = sender.source_address
        for delay, contents, is_altered in arrivals:
            if is_altered:
                self._checkers.encryption.on_modified(contents)
            due = now + delay
            self._queue.put(
                due, self._on_datagram, target, contents, sender, source, address, recorder.cause
            )

    def _lose(self, sender: Host, target: Host, datagram: bytes, address: Address) -> None:
        """Record a lost datagram. If a firewall has rejected it, the sender gets an ICMP error."""
        now = self._queue.now
        loss = self._recorder.record(Kind.LOSE, sender, datagram, target.index)
        delay = self._network.firewall_icmp_delay(sender.index, target.index, now)
        if delay is not None:
            quoted = datagram[:ICMP_QUOTED_BYTES]
            self._queue.put(now + delay, self._on_icmp_error, sender, quoted, target, address, loss)

    def send_icmp_error(
        self, host: Host, datagram: bytes, source: Address, destination: Address, cause: int
    ) -> None:
        """Send ICMP port unreachable to `source`, if that address still belongs to a host."""
        sender = self.routes.hosts_by_address.get(source)
        if sender is None:
            return
        now = self._queue.now
        delay = self._network.icmp_delay(host.index, sender.index, now)
        if delay is not None:
            quoted = datagram[:ICMP_QUOTED_BYTES]
            due = now + delay
            self._queue.put(due, self._on_icmp_error, sender, quoted, host, destination, cause)

    # Replays.

    def _maybe_schedule_replay(self, sender: Host, target: Host, datagram: bytes) -> None:
        """Apply the `replay` fault, in which an attacker records a datagram and resends it."""
        replay = self._network.draw_replay(sender.index, target.index)
        if replay is not None:
            self._checkers.replays.on_recorded(sender.process, datagram)
            due = self._queue.now + replay.delay
            recipient = self._hosts[replay.recipient]
            source = sender.source_address
            cause = self._recorder.cause
            self._queue.put(due, self._replay, sender, recipient, datagram, source, cause)

    def _replay(
        self, sender: Host, host: Host, datagram: bytes, source: Address, cause: int
    ) -> None:
        """Deliver a replayed datagram with a spoofed source. It never causes an ICMP error."""
        now = self._queue.now
        if host.peer is not None and self._network.admit_replay(sender.index, host.index, now):
            self._on_datagram(host, datagram, sender, source, host.address, cause)

    # NAT.

    def rebind(self, host: Host, *, forwarded: bool) -> None:
        """Give `host` a new NAT address with `Routes.rebind`, and record the fault."""
        self._recorder.disturb(Kind.REBIND, host.index, payload=b"%d" % forwarded)
        self._network.fault_counts["rebound"] += 1
        self.routes.rebind(host, forwarded=forwarded)

    def _on_nat_rebind(self, index: int) -> None:
        """Apply the `rebind` fault, which a link draws while host `index` sends a datagram."""
        host = self._hosts[index]
        cause = self._recorder.cause
        self.rebind(host, forwarded=host.address in self.routes.hosts_by_address)
        # The cause of the datagram is the sender's current event, not the rebind.
        self._recorder.cause = cause
