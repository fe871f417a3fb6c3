"""The simulator's event loop, which advances all hosts and the network one event at a time.

The loop follows the same contract as every driver of `gossip.Peer`: wait for a datagram, a local
write or the deadline, make one call, perform the effects in order, read `next_wake`, and repeat. A
host has three main kinds of events in the queue: datagram arrivals, the single timer of its
process, and the time at which a slow process finishes its current event.

This module is enough to run a cluster without a scenario. Scenarios act on nodes through
`node_handle.py` and on the network through `simulation.py`.

In the trace, `REFUSE` is a datagram that found no process, `VANISH` one that its host dropped
silently, and `BOUNCE` an ICMP error. `UNFIT` and `HALT` are disk failures at and after the start of
a process.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from coterie.crdt import CrdtError
from coterie.crdt.types.shard import Shard
from coterie.gossip import (
    Address,
    MemberEvent,
    Peer,
    Persist,
    QueryAsked,
    QuorumChanged,
    Timing,
    Transmit,
    UserEffect,
)
from coterie.gossip.effects import OperatorWarning
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.sim.environment.disk import SYNC_SECONDS, DiskFault
from coterie.sim.environment.event_queue import SECOND, EventQueue, nanoseconds
from coterie.sim.environment.host import Host, InboxEntry, rejoin_targets
from coterie.sim.environment.network import ICMP_QUOTED_BYTES, Faults, Network
from coterie.sim.environment.random_streams import derive_bytes
from coterie.sim.environment.trace import NO_INDEX, Kind, Trace, member_event_payload
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import SimError
from coterie.sim.invariants import MAX_WAKEUPS_PER_INSTANT, Checkers

INITIAL_SECRET_NAME = "first"  # noqa: S105
"""The name that plans use for the secret in every node's initial configuration."""

NAT_PORT = 1024
"""The port of every NAT-assigned address. A rebind changes only the IP address."""

DELIVER = Kind.DELIVER
WAKE = Kind.WAKE
"""Aliases for the most frequent kinds. On Python 3.11, an enum lookup costs more than a call."""

MAX_FAULT_FREE_DELAY_NS = SECOND // 20
"""The maximum latency of a fault-free network. Members may mistake higher latency for loss."""

MAX_WAKEUPS_PER_MS = 50 * MAX_WAKEUPS_PER_INSTANT

RECOVERY_PROBE_INTERVALS = 5
"""The number of probe intervals after a fault until the cluster counts as undisturbed again."""


class LatestErasure(NamedTuple):
    """An erasure of one `key` of a value, or of the whole value if `key` is None."""

    barrier_dot: tuple[str, int]
    """The update that follows the erasure. Tombstones are purged once all members have it."""
    key: str | None


class QueryBehavior(NamedTuple):
    """How the simulated applications respond to a query."""

    delay_ns: int = 0
    declines: bool = False


class Driver:
    """Holds the state of a simulation and processes its events."""

    def __init__(
        self,
        nodes: int,
        seed: int,
        faults: Faults,
        *,
        keep: bool = False,
        timing: Timing | None = None,
    ) -> None:
        self.seed = seed
        self.queue = EventQueue()
        self.network = Network(nodes, seed, faults)
        self.network.on_rebind = self._on_nat_rebind
        self.fault_counts = self.network.fault_counts
        self.trace = Trace(keep=keep)
        # The log index of the current event, which is the cause of any events that follow from it.
        self._cause = NO_INDEX
        self.events: list[tuple[float, str, MemberEvent]] = []
        self.messages = 0
        self.is_fault_free = _is_reliable(faults)
        """Whether the run has been free of faults so far. Some invariants hold only then."""
        self.last_fault_at = 0
        self.hosts = [Host(index, seed, self.queue, timing) for index in range(nodes)]
        self.checkers = Checkers(self.hosts)
        self._hosts_by_address: dict[Address, Host] = {host.address: host for host in self.hosts}
        self._nat_addresses: dict[Address, Host] = {}
        """Every address that a NAT has ever assigned, with its host."""
        self._secret = derive_bytes(seed, "cluster secret")
        self.hosts_by_name = {host.name: host for host in self.hosts}
        self.expelled: set[str] = set()
        """The nodes that an operator has expelled, on any side of a partition."""
        self.erasures: dict[str, LatestErasure] = {}
        """The latest erasure of each name."""
        self.shard_snapshots: dict[int, Shard] = {}
        """The latest snapshot that a plan step has taken of each shard."""
        self.wiretap = Wiretap(self._secret)
        """Decrypts the datagrams in the log."""
        self.query_behaviors: dict[tuple[str, int], QueryBehavior] = {}
        """The behavior for each query, by requester and query number."""

    def boot(self) -> None:
        """Start the first process on every host that does not start late. All join through n0."""
        for host in self.hosts:
            if not host.starts_late:
                self._boot(host, [self.hosts[0].address] if host.index else [])

    def member_of(self, node: str) -> str:
        """Return the member name of a node. Any other string is returned unchanged."""
        return self.hosts_by_name[node].member if node in self.hosts_by_name else node

    def _configured_secret(self) -> bytes:
        """Return the secret that a starting process finds in its configuration.

        When the initial secret is removed, operators configure a valid secret on every node. After
        an expulsion, the members rely on their saved keyrings instead.
        """
        # A keyring change clears `is_intact`, so an intact network still has the initial secret.
        if self.network.is_intact or self.expelled:
            return self._secret
        rings = [process.peer.keys.ring for process in self.checkers.exemptions.by_host.values()]
        # Of concurrent keyrings, the one with the highest `order` wins.
        valid = list(max(rings, key=lambda ring: ring.order).secrets) if rings else []
        return self._secret if self._secret in valid or not valid else valid[0]

    def secret_of(self, name: str) -> bytes:
        """Return the secret that a plan calls `name`."""
        if name == INITIAL_SECRET_NAME:
            return self._secret
        return derive_bytes(self.seed, "secret", name)

    def _record(self, kind: Kind, host: Host, payload: bytes = b"", peer: int = NO_INDEX) -> int:
        """Record an event that the current event has caused, and return its log index."""
        return self.trace.record(self.queue.now, kind, host.index, peer, payload, self._cause)

    # Processes.

    def restart(self, host: Host) -> None:
        """Start a new process from the host's disk, after the previous process has exited."""
        others = rejoin_targets(host.index, len(self.hosts))
        self._boot(host, [self.hosts[other].address for other in others])

    def resume(self, host: Host) -> None:
        """Resume a paused process, which drains its socket before its timer fires."""
        self.disturb(Kind.RESUME, host.index)
        host.paused = False
        if host.service_time_ns:
            self._schedule_next_event(host)
            return
        while host.inbox:
            datagram, source, self._cause = host.inbox.popleft()
            self._receive(host, datagram, source, processes_backlog=False)
        if host.peer is not None and host.peer.has_backlog:
            clock = host.clocks.monotonic()
            host.in_step = True
            host.peer.process_backlog(clock)
            self.perform(host, host.peer, clock)
        self.set_timer(host)

    def _boot(self, host: Host, join: Sequence[Address]) -> None:
        self._cause = self.trace.record(self.queue.now, Kind.START, host.index)
        try:
            peer = host.boot(self.seed, self._configured_secret(), self.queue.now)
            peer.on_write = partial(self._on_write, host, peer)
            peer.store.set_callbacks(frozen_error=lambda _: _exited_error(host))
            peer.quotas.expect(list(self.hosts_by_name))
            self.checkers.on_start(host, peer, self.queue.now)
            peer.start(host.clocks.monotonic(), join, has_fixed_port=host.boots > 1)
        except CrdtError as error:
            self._abort_process(host, Kind.UNFIT, f"its disk is damaged: {error}")
        else:
            self.perform(host, peer, host.clocks.monotonic())

    def _abort_process(self, host: Host, kind: Kind, reason: str) -> None:
        """Stop a process without a graceful leave, as when a real node exits with an error."""
        self.is_fault_free = False
        self.last_fault_at = self.queue.now
        self._cause = self._record(kind, host, reason.encode())
        self.fault_counts[kind.name.lower()] += 1
        self.checkers.on_exit(host, self.network, self.queue.now)
        host.reset_process_state()
        host.exit_reason = reason

    def _on_write(self, host: Host, peer: Peer) -> None:
        """Handle a local write, which may have moved `next_wake` forward to the current time."""
        # A leaving member may still write internally, but its application must not.
        if host.peer is not peer or not (host.running or host.in_step):
            raise _exited_error(host)
        self._cause = self.trace.record(self.queue.now, Kind.WRITE, host.index)
        self.checkers.on_write(host, peer, self.queue.now)
        self.set_timer(host)

    def _arrive(
        self, host: Host, datagram: bytes, sender: Host, source: Address, cause: int
    ) -> None:
        """Deliver a datagram to a host, and to its process if there is one."""
        kind = DELIVER
        is_busy = host.is_busy
        if host.peer is None:
            # A host without a process answers with an ICMP error, unless it has no power.
            kind = Kind.REFUSE if host.powered else Kind.VANISH
        elif is_busy and host.is_full:
            kind = Kind.VANISH
            self.fault_counts["inbox full"] += 1
        self._cause = self.trace.record(
            self.queue.now, kind, host.index, sender.index, datagram, cause
        )
        if kind is DELIVER and not is_busy:
            self._receive(host, datagram, source)
        elif kind is DELIVER:
            self._deliver(host, datagram, source)
        elif kind is Kind.REFUSE:
            self._send_icmp_error(host, datagram, source)

    def _replay(
        self, sender: Host, host: Host, datagram: bytes, source: Address, cause: int
    ) -> None:
        """Deliver a replayed datagram with a spoofed source. It never causes an ICMP error."""
        now = self.queue.now
        if host.peer is not None and self.network.admit_replay(sender.index, host.index, now):
            self._arrive(host, datagram, sender, source, cause)

    def _send_icmp_error(self, host: Host, datagram: bytes, source: Address) -> None:
        """Send ICMP port unreachable to `source`, if that address still belongs to a host."""
        now = self.queue.now
        sender = self._hosts_by_address.get(source)
        delay = None if sender is None else self.network.icmp_delay(host.index, sender.index, now)
        if delay is not None:
            quoted = datagram[:ICMP_QUOTED_BYTES]
            self.queue.put(now + delay, self._on_icmp_error, sender, quoted, host, self._cause)

    def _on_icmp_error(self, host: Host, quoted: bytes, unreachable: Host, cause: int) -> None:
        """Deliver an ICMP error to the host's current process, which may not be the sender."""
        if host.peer is not None and not host.is_full:
            self._cause = self.trace.record(
                self.queue.now, Kind.BOUNCE, host.index, unreachable.index, quoted, cause
            )
            self._deliver(host, quoted, None)

    def _deliver(self, host: Host, datagram: bytes, source: Address | None) -> None:
        """Pass a datagram to the process, or buffer it while the process is busy or paused."""
        if host.is_busy:
            host.inbox.append(InboxEntry(datagram, source, self._cause))
            self._schedule_next_event(host)
        else:
            self._receive(host, datagram, source)

    def _receive(
        self, host: Host, datagram: bytes, source: Address | None, *, processes_backlog: bool = True
    ) -> None:
        """Pass a datagram to the process.

        Without `source`, the datagram is the quote in an ICMP error. If `processes_backlog` is
        false and `Network.is_intact` holds, the caller must let the peer merge the data later.
        """
        peer = host.peer
        assert peer is not None
        clock = host.clocks.monotonic()
        self.checkers.suspicions.is_timer_step = False
        host.in_step = True
        if source is None:
            peer.report_port_unreachable(datagram, clock)
        elif self.network.is_intact:
            if peer.receive(datagram, source, clock, defer_data=True) and processes_backlog:
                peer.process_backlog(clock)
        else:
            # The datagram may be altered or replayed, so check what the process does with it.
            snapshot = self.checkers.replays.take_snapshot(peer, datagram)
            if peer.receive(datagram, source, clock, defer_data=True):
                peer.process_backlog(clock)
            self.checkers.encryption.on_receive(host, peer, datagram, self.queue.now)
            self.checkers.replays.check(host, peer, datagram, snapshot, self.queue.now)
        self.perform(host, peer, clock)

    def _schedule_next_event(self, host: Host) -> None:
        """Start a slow process on its next event, unless the process is busy or paused."""
        if host.busy_until is None and not host.paused:
            host.busy_until = self.queue.now + host.service_time_ns
            self.queue.put(host.busy_until, self._finish_event, host)

    def _finish_event(self, host: Host) -> None:
        """Complete the current event of a slow process, and start the next event.

        The effects of the event take place now, at the end of the service time. A due timer has
        priority over buffered datagrams, but not twice in a row.
        """
        if host.busy_until != self.queue.now:
            return  # The process has exited.
        host.busy_until = None
        if host.peer is None or host.paused:
            return
        runs_timer = self._is_due(host) and not (host.inbox and host.last_event_was_timer)
        host.last_event_was_timer = runs_timer
        if runs_timer:
            self._wake_peer(host, host.peer)
        elif host.inbox:
            datagram, source, self._cause = host.inbox.popleft()
            self._receive(host, datagram, source)
        if host.inbox or self._is_due(host):
            self._schedule_next_event(host)
        else:
            # The deadline may have moved while the process was busy.
            self.set_timer(host)

    def _is_due(self, host: Host) -> bool:
        deadline = None if host.peer is None else host.peer.next_wake
        return deadline is not None and host.clocks.virtual(deadline) <= self.queue.now

    def _on_timer(self, host: Host) -> None:
        """Fire the timer of a process, unless the timer was rescheduled or the process exited."""
        peer = host.peer
        now = self.queue.now
        if peer is None or host.paused or host.timer_due != now:
            return
        deadline = peer.next_wake
        due = None if deadline is None else host.clocks.virtual(deadline)
        # The deadline may have been postponed or cancelled since the timer was set.
        if due is None or due > now:
            host.timer_due = due
            if due is not None:
                self.queue.put(due, self._on_timer, host)
            return
        host.timer_due = None
        if host.service_time_ns:
            self._schedule_next_event(host)
        else:
            self._wake_peer(host, peer)

    def _wake_peer(self, host: Host, peer: Peer) -> None:
        now = self.queue.now
        wakes_this_instant = host.wakes_per_instant.count(now)
        # The limit per millisecond catches a timer that keeps rescheduling itself 1 ns ahead.
        earlier_wakes = host.wakes_per_millisecond.count(now // 10**6) - 1
        if wakes_this_instant > MAX_WAKEUPS_PER_INSTANT or earlier_wakes > MAX_WAKEUPS_PER_MS:
            self.checkers.on_livelock(host, now)
        self._cause = self.trace.record(now, WAKE, host.index)
        clock = host.clocks.monotonic()
        self.checkers.suspicions.is_timer_step = True
        host.in_step = True
        peer.wake(clock)
        self.perform(host, peer, clock)

    def perform(self, host: Host, peer: Peer, clock: int) -> None:
        """Perform the effects of a process in order, and set its timer."""
        host.in_step = False
        # Automatically named members and clones may change their names.
        if host.hostname or host.boots > 1:
            host.member = peer.name
        self.checkers.on_step(host, peer, self.queue.now, clock)
        disk_error = ""
        for effect in peer.effects():
            if isinstance(effect, Transmit):
                self._send(host, effect.datagram, effect.destination)
                continue
            if isinstance(effect, QuorumChanged | OperatorWarning):
                continue  # These are only advisory, and no real application runs here.
            try:
                self._perform_effect(host, effect)
            except DiskFault as fault:
                disk_error = disk_error or str(fault)
        # The datagrams are already in flight, because a node does not wait for the disk to send.
        if disk_error:
            self._abort_process(host, Kind.HALT, disk_error)
        elif not host.running and peer.phase == "left":
            self._record(Kind.LEFT, host)
            self.checkers.on_exit(host, self.network, self.queue.now)
            host.reset_process_state()
            host.departed = True
        else:
            self.set_timer(host)

    def _perform_effect(self, host: Host, effect: Persist | MemberEvent | UserEffect) -> None:
        now = self.queue.now
        if isinstance(effect, Persist):
            self._record(Kind.PERSIST, host, repr(effect.records).encode())
            host.disk.write(effect.records, now)
            if effect.needs_confirmation:
                self._schedule_confirmation(host)
        elif isinstance(effect, MemberEvent):
            self._record(Kind.MEMBER, host, member_event_payload(effect))
            self.events.append((now / SECOND, host.name, effect))
            self.checkers.on_member_event(host, effect, now, fault_free=self.is_fault_free)
        else:
            self._record(Kind.HEAR, host, repr(effect).encode())
            host.received.append(effect)
            self.checkers.on_user_effect(host, effect, now, fault_free=self.is_fault_free)
            if isinstance(effect, QueryAsked) and host.peer is not None:
                due = now + self._behavior_for(effect).delay_ns
                self.queue.put(due, self._respond_to_query, host, host.peer, effect)

    def _behavior_for(self, query: QueryAsked) -> QueryBehavior:
        return self.query_behaviors.get((query.id.asker, query.id.number), QueryBehavior())

    def _schedule_confirmation(self, host: Host) -> None:
        """Confirm a commit at once if the process waits for it, or else when the disk syncs."""
        now = self.queue.now
        peer = host.peer
        host.unconfirmed_commits.append(now)
        if peer is not None and peer.components.persistence.is_commit_awaited:
            self.queue.put(now, self._on_saved, host, peer)
        else:
            self.queue.put(
                now + round(min(host.disk.health.sync, SYNC_SECONDS) * SECOND),
                self._poll_disk,
                host,
                peer,
                now,
            )

    def _on_saved(self, host: Host, peer: Peer) -> None:
        """Sync the disk of a process that waits for it, unless the process has exited."""
        if host.peer is peer:
            host.disk.flush()
            self._confirm_commits(host, peer)

    def _poll_disk(self, host: Host, peer: Peer, written_at: int) -> None:
        """Confirm the synced commits, and poll again until the commit at `written_at` is synced.

        Polling also stops after a newer commit, which schedules its own confirmation.
        """
        if not host.paused:
            self._confirm_commits(host, peer)
        commits = host.unconfirmed_commits
        if host.peer is peer and commits and commits[-1] == written_at:
            due = self.queue.now + round(SYNC_SECONDS * SECOND)
            self.queue.put(due, self._poll_disk, host, peer, written_at)

    def _confirm_commits(self, host: Host, peer: Peer) -> None:
        commits = host.unconfirmed_commits
        while host.peer is peer and commits and host.disk.is_synced(commits[0], self.queue.now):
            commits.popleft()
            clock = host.clocks.monotonic()
            host.in_step = True
            peer.confirm_persisted(clock)
            self.perform(host, peer, clock)

    def _respond_to_query(self, host: Host, peer: Peer, query: QueryAsked) -> None:
        """Answer or decline a query as the application, unless the process is paused or gone."""
        if host.peer is not peer or host.paused:
            return
        clock = host.clocks.monotonic()
        self.record_action(host, repr(query.id))
        if self._behavior_for(query).declines:
            peer.decline(query.id, clock)
        else:
            # Each response in a run is unique, so that the checker can identify it.
            answer = [host.name, query.id.number, query.topic]
            self.checkers.queries.on_response_sent(host, query, answer, self.queue.now)
            peer.answer(query.id, answer, clock)
        self.perform(host, peer, clock)

    def _send(self, host: Host, datagram: bytes, address: Address) -> None:
        self.messages += 1
        now = self.queue.now
        if self.trace.log is not None:
            self.wiretap.on_sent(host.process, datagram)
        self.checkers.encryption.on_send(host, datagram, now, fault_free=self.is_fault_free)
        if address not in self._hosts_by_address:
            self._record(Kind.LOSE, host, datagram)
            return
        target = self._hosts_by_address[address]
        arrivals = self.network.carry(host.index, target.index, datagram, now)
        if not self.network.is_intact:
            self._maybe_schedule_replay(host, target, datagram, now)
        if not arrivals:
            loss = self._record(Kind.LOSE, host, datagram, target.index)
            icmp_delay = self.network.firewall_icmp_delay(host.index, target.index, now)
            if icmp_delay is not None:
                quoted = datagram[:ICMP_QUOTED_BYTES]
                self.queue.put(now + icmp_delay, self._on_icmp_error, host, quoted, target, loss)
        for delay, contents, is_altered in arrivals:
            if is_altered:
                self.checkers.encryption.on_modified(contents)
            self.queue.put(
                now + delay, self._arrive, target, contents, host, host.source_address, self._cause
            )

    def _maybe_schedule_replay(self, host: Host, target: Host, datagram: bytes, now: int) -> None:
        """Apply the `replay` fault, in which an attacker records a datagram and resends it."""
        replay = self.network.draw_replay(host.index, target.index)
        if replay is not None:
            self.checkers.replays.on_recorded(host.process, datagram)
            due = now + replay.delay
            recipient = self.hosts[replay.recipient]
            source = host.source_address
            self.queue.put(due, self._replay, host, recipient, datagram, source, self._cause)

    def set_timer(self, host: Host) -> None:
        """Schedule the timer of a process, if its deadline is earlier than the scheduled timer.

        A later deadline needs no new queue entry, because the existing timer fires early and
        reschedules itself. Postponing a deadline a thousand times therefore costs a single entry.
        """
        if host.peer is None or host.paused or host.busy_until is not None:
            return
        deadline = host.peer.next_wake
        if deadline is None:
            return
        due = host.clocks.virtual(deadline)
        if host.timer_due is None or due < host.timer_due:
            host.timer_due = max(self.queue.now, due)
            self.queue.put(host.timer_due, self._on_timer, host)

    def rebind(self, host: Host, *, forwarded: bool) -> None:
        """Assign a new NAT address to `host`, as the source of its datagrams.

        Datagrams to the previous NAT address are lost. Datagrams to the member's advertised address
        are also lost, unless `forwarded` is true.
        """
        self.disturb(Kind.REBIND, host.index, payload=b"%d" % forwarded)
        self.fault_counts["rebound"] += 1
        if host.source_address != host.address:
            del self._hosts_by_address[host.source_address]
        number = len(self._nat_addresses) + 1
        ip = f"100.{64 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"
        self.set_source_address(host, Address(ip, NAT_PORT))
        if forwarded:
            self._hosts_by_address[host.address] = host
        else:
            self._hosts_by_address.pop(host.address, None)

    def set_source_address(self, host: Host, address: Address) -> None:
        """Make `host` send from `address`, and receive the replies."""
        host.source_address = address
        self._hosts_by_address[address] = host
        self._nat_addresses[address] = host

    def forward_all(self) -> None:
        """Make every address that a host has ever had reachable again.

        Members may have learned any of these addresses. Without this, a member that knows only
        stale addresses could never reconnect.
        """
        self._hosts_by_address |= self._nat_addresses
        for host in self.hosts:
            self._hosts_by_address[host.address] = host
            if host.address_from is AddressFrom.GUESS:
                self._hosts_by_address[host.guessed_address] = host

    def _on_nat_rebind(self, index: int) -> None:
        host = self.hosts[index]
        cause = self._cause
        self.rebind(host, forwarded=host.address in self._hosts_by_address)
        # The cause of the datagram is the sender's current event, not the rebind.
        self._cause = cause

    def disturb(
        self, kind: Kind, node: int = NO_INDEX, peer: int = NO_INDEX, payload: bytes = b""
    ) -> None:
        """Record a fault, and stop checking the invariants that hold only in fault-free runs."""
        self.is_fault_free = False
        self.last_fault_at = self.queue.now
        self.checkers.departures.on_fault()
        self._cause = self.trace.record(self.queue.now, kind, node, peer, payload)

    @property
    def is_undisturbed(self) -> bool:
        """Whether no fault is active and none has occurred for `RECOVERY_PROBE_INTERVALS`."""
        network = self.network
        if network.cuts or network.has_link_overrides or network.faults.silent:
            return False
        if any(host.paused or host.service_time_ns or host.clocks.drifts for host in self.hosts):
            return False
        recovery_ns = RECOVERY_PROBE_INTERVALS * self.hosts[0].timing.probe_interval
        return _is_reliable(network.faults) and self.queue.now - self.last_fault_at > recovery_ns

    # Application and operator actions.

    def record_action(self, host: Host, description: str, kind: Kind = Kind.SAY) -> None:
        """Record an application or operator action. Unlike `disturb`, this is not a fault."""
        now = self.queue.now
        self._cause = self.trace.record(now, kind, host.index, payload=description.encode())
        self.checkers.encryption.last_activity = now


def _is_reliable(faults: Faults) -> bool:
    return not faults.has_faults and nanoseconds(faults.delay, "delay") <= MAX_FAULT_FREE_DELAY_NS


def _exited_error(host: Host) -> SimError:
    return SimError(
        f"cannot modify this value: its process on {host.name} has exited or is leaving"
    )
