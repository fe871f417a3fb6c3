"""The simulator's event loop, which advances all hosts and the network one event at a time.

`Driver.advance` takes the earliest event from the queue, sets the virtual time to the time of the
event, and calls its handler. Most events are one step of one process, and schedule further events:

    event                   handler         call
    a timer fires           _on_timer       peer.wake(clock)
    a datagram arrives      _on_datagram    peer.receive(datagram, source, clock)
    an ICMP error arrives   _on_icmp_error  peer.report_port_unreachable(quoted, clock, to)

Every step ends in `perform`, which performs the peer's effects in order and sets the timer of the
process to `peer.next_wake`. This is the contract of every driver of `gossip.Peer`. A paused or slow
process takes the same steps later, and its datagrams wait in the host's inbox until then.

Other modules carry out the effects: `transit.py` sends datagrams, `commits.py` writes to the disk,
and `applications.py` receives events and queries. `recorder.py` and the checkers in `invariants/`
only observe. Scenarios act on nodes through `node_handle.py`, and on the network through
`simulation.py`.
"""

from collections.abc import Sequence
from functools import partial

from coterie.crdt import CrdtError
from coterie.gossip import Address, MemberEvent, Peer, Persist, QuorumChanged, Timing, Transmit
from coterie.gossip.effects import OperatorWarning
from coterie.sim.applications import Applications
from coterie.sim.commits import Commits
from coterie.sim.environment.disk import DiskFault
from coterie.sim.environment.event_queue import EventQueue
from coterie.sim.environment.host import Host, InboxEntry, rejoin_targets
from coterie.sim.environment.network import Faults, Network
from coterie.sim.environment.trace import Kind, Trace
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import SimError
from coterie.sim.invariants import Checkers
from coterie.sim.operator_state import OperatorState
from coterie.sim.recorder import Recorder
from coterie.sim.transit import Transit


class Driver:
    """Runs the processes of a simulation.

    Throughout, `now` is the virtual time, and `clock` is the monotonic clock of a process.
    """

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
        self.fault_counts = self.network.fault_counts
        self.hosts = [Host(index, seed, self.queue, timing) for index in range(nodes)]
        self.hosts_by_name = {host.name: host for host in self.hosts}
        self.trace = Trace(keep=keep)
        self.checkers = Checkers(self.hosts)
        self.recorder = Recorder(self.queue, self.trace, self.checkers, self.network, self.hosts)
        self.operator = OperatorState(seed, self.network, self.checkers)
        self.wiretap = Wiretap(self.operator.initial_secret)
        self.commits = Commits(self.queue, self.recorder, self.perform)
        self.applications = Applications(self.queue, self.recorder, self.checkers, self.perform)
        self.transit = Transit(
            self.queue,
            self.recorder,
            self.checkers,
            self.network,
            self.hosts,
            wiretap=self.wiretap if keep else None,
            on_datagram=self._on_datagram,
            on_icmp_error=self._on_icmp_error,
        )

    # The loop and its events.

    def advance(self, until: int) -> None:
        """Handle all events up to and including the virtual time `until`, in order.

        The queue is a heap of (time, sequence number, handler, arguments), so events at the same
        time run in the order in which they were scheduled.
        """
        self.queue.advance(until)

    def _on_timer(self, host: Host) -> None:
        """Fire the timer of a process, unless the timer was rescheduled or the process exited."""
        peer = host.peer
        now = self.queue.now
        if peer is None or host.paused or host.timer_due != now:
            return
        host.timer_due = None
        deadline = peer.next_wake
        if deadline is None:
            return
        due = host.clocks.virtual(deadline)
        if due > now:
            # The peer has postponed its deadline since the timer was set.
            host.timer_due = due
            self.queue.put(due, self._on_timer, host)
        elif host.service_time_ns:
            self._begin_slow_step(host)
        else:
            self._wake(host, peer)

    def _on_datagram(
        self, host: Host, datagram: bytes, sender: Host, source: Address, to: Address, cause: int
    ) -> None:
        """Deliver a datagram to a host, and to its process if there is one."""
        is_busy = host.is_busy
        if host.peer is None:
            # A host without a process answers with an ICMP error, unless it has no power.
            outcome = Kind.REFUSE if host.powered else Kind.VANISH
        elif is_busy and host.is_full:
            outcome = Kind.VANISH
            self.fault_counts["inbox full"] += 1
        else:
            outcome = Kind.DELIVER
        self.recorder.cause = self.trace.record(
            self.queue.now, outcome, host.index, sender.index, datagram, cause
        )
        if outcome is Kind.DELIVER:
            if is_busy:
                self._add_to_inbox(host, datagram, source)
            else:
                self._receive(host, datagram, source)
        elif outcome is Kind.REFUSE:
            self.transit.send_icmp_error(host, datagram, source, to, self.recorder.cause)

    def _on_icmp_error(
        self, host: Host, quoted: bytes, unreachable: Host, destination: Address, cause: int
    ) -> None:
        """Deliver an ICMP error to the host's current process, which may not be the sender."""
        if host.peer is None or host.is_full:
            return
        self.recorder.cause = self.trace.record(
            self.queue.now, Kind.BOUNCE, host.index, unreachable.index, quoted, cause
        )
        if host.is_busy:
            self._add_to_inbox(host, quoted, destination, is_icmp_error=True)
        else:
            self._receive(host, quoted, destination, is_icmp_error=True)

    # One step of a process.

    def _wake(self, host: Host, peer: Peer) -> None:
        """Let the process run its due timers."""
        now = self.queue.now
        self.checkers.on_wake(host, now)
        self.recorder.cause = self.trace.record(now, Kind.WAKE, host.index)
        clock = host.clocks.monotonic()
        host.in_step = True
        peer.wake(clock)
        self.perform(host, peer, clock)

    def _receive(
        self,
        host: Host,
        datagram: bytes,
        address: Address,
        *,
        is_icmp_error: bool = False,
        defer_data: bool = False,
    ) -> None:
        """Pass a datagram to the process.

        Args:
            host: A host that has a process.
            datagram: The datagram, or the part of a datagram that an ICMP error quotes.
            address: The source of the datagram, or the destination of the quoted datagram.
            is_icmp_error: Whether `datagram` is the quote in an ICMP error.
            defer_data: The caller promises to call `Peer.process_backlog` later, so this step need
                not merge the data in the datagram.
        """
        peer = host.peer
        assert peer is not None
        clock = host.clocks.monotonic()
        self.checkers.suspicions.is_timer_step = False
        host.in_step = True
        if is_icmp_error:
            peer.report_port_unreachable(datagram, clock, address)
        elif self.network.is_intact:
            has_backlog = peer.receive(datagram, address, clock, defer_data=True)
            if has_backlog and not defer_data:
                peer.process_backlog(clock)
        else:
            self._receive_and_check(host, peer, datagram, address, clock)
        self.perform(host, peer, clock)

    def _receive_and_check(
        self, host: Host, peer: Peer, datagram: bytes, source: Address, clock: int
    ) -> None:
        """Process all of a datagram that may be altered or replayed, and check its effect."""
        snapshot = self.checkers.replays.take_snapshot(peer, datagram)
        if peer.receive(datagram, source, clock, defer_data=True):
            peer.process_backlog(clock)
        self.checkers.encryption.on_receive(host, peer, datagram, self.queue.now)
        self.checkers.replays.check(host, peer, datagram, snapshot, self.queue.now)

    def perform(self, host: Host, peer: Peer, clock: int) -> None:
        """End a step: perform the effects of the process in order, and set its timer."""
        host.in_step = False
        # Automatically named members and clones may change their names.
        if host.hostname or host.boots > 1:
            host.member = peer.name
        self.checkers.on_step(host, peer, self.queue.now, clock)
        disk_errors: list[str] = []
        for effect in peer.effects():
            if isinstance(effect, Transmit):
                self.transit.send(host, effect.datagram, effect.destination)
            elif isinstance(effect, Persist):
                try:
                    self.commits.write(host, peer, effect)
                except DiskFault as fault:
                    # The remaining datagrams still go out, because a node does not wait for its
                    # disk before it sends.
                    disk_errors.append(str(fault))
            elif isinstance(effect, MemberEvent):
                self.applications.on_member_event(host, effect)
            elif isinstance(effect, OperatorWarning) and effect.kind == "rewound":
                self.checkers.on_rewind_alarm(host, self.queue.now)
            elif isinstance(effect, QuorumChanged | OperatorWarning):
                # These effects are only advisory, and no real application runs here.
                continue
            else:
                self.applications.on_user_effect(host, effect)
        if disk_errors:
            self._abort_process(host, Kind.HALT, disk_errors[0])
        elif not host.running and peer.phase == "left":
            self._finish_leave(host)
        else:
            self.set_timer(host)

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

    def _on_write(self, host: Host, peer: Peer) -> None:
        """Handle a local write, which may have moved `next_wake` forward to the current time."""
        # A leaving member may still write internally, but its application must not.
        if host.peer is not peer or not (host.running or host.in_step):
            raise _exited_error(host)
        self.recorder.cause = self.trace.record(self.queue.now, Kind.WRITE, host.index)
        self.checkers.on_write(host, peer, self.queue.now)
        self.set_timer(host)

    # Paused and slow processes.

    def _add_to_inbox(
        self, host: Host, datagram: bytes, address: Address, *, is_icmp_error: bool = False
    ) -> None:
        host.inbox.append(InboxEntry(datagram, address, is_icmp_error, self.recorder.cause))
        self._begin_slow_step(host)

    def _receive_from_inbox(self, host: Host, *, defer_data: bool = False) -> None:
        datagram, address, is_icmp_error, arrival_index = host.inbox.popleft()
        self.recorder.cause = arrival_index
        self._receive(host, datagram, address, is_icmp_error=is_icmp_error, defer_data=defer_data)

    def resume(self, host: Host) -> None:
        """Resume a paused process, which drains its inbox before its timer fires."""
        self.recorder.disturb(Kind.RESUME, host.index)
        host.paused = False
        if host.service_time_ns:
            self._begin_slow_step(host)
            return
        # Like a real node, the process answers all waiting probes before it merges any data.
        while host.inbox:
            self._receive_from_inbox(host, defer_data=True)
        if host.peer is not None and host.peer.has_backlog:
            clock = host.clocks.monotonic()
            host.in_step = True
            host.peer.process_backlog(clock)
            self.perform(host, host.peer, clock)
        self.set_timer(host)

    def _begin_slow_step(self, host: Host) -> None:
        """Make a slow process busy for its service time, unless it is already busy or paused."""
        if host.busy_until is None and not host.paused:
            host.busy_until = self.queue.now + host.service_time_ns
            self.queue.put(host.busy_until, self._finish_slow_step, host)

    def _finish_slow_step(self, host: Host) -> None:
        """Take the step of a slow process at the end of its service time, and begin the next step.

        A due timer has priority over the datagrams in the inbox, but not twice in a row.
        """
        if host.busy_until != self.queue.now:
            # The process that began this step has exited.
            return
        host.busy_until = None
        if host.peer is None or host.paused:
            return
        runs_timer = self._is_timer_due(host) and not (host.inbox and host.last_event_was_timer)
        host.last_event_was_timer = runs_timer
        if runs_timer:
            self._wake(host, host.peer)
        elif host.inbox:
            self._receive_from_inbox(host)
        if host.inbox or self._is_timer_due(host):
            self._begin_slow_step(host)
        else:
            # The deadline may have moved while the process was busy.
            self.set_timer(host)

    def _is_timer_due(self, host: Host) -> bool:
        deadline = None if host.peer is None else host.peer.next_wake
        return deadline is not None and host.clocks.virtual(deadline) <= self.queue.now

    # The start and the exit of a process.

    def boot(self) -> None:
        """Start the first process on every host that does not start late. All join through n0."""
        for host in self.hosts:
            if not host.starts_late:
                self._boot(host, [self.hosts[0].address] if host.index else [])

    def restart(self, host: Host) -> None:
        """Start a new process from the host's disk, after the previous process has exited."""
        others = rejoin_targets(host.index, len(self.hosts))
        self._boot(host, [self.hosts[other].address for other in others])

    def _boot(self, host: Host, join: Sequence[Address]) -> None:
        self.recorder.cause = self.trace.record(self.queue.now, Kind.START, host.index)
        try:
            peer = host.boot(self.seed, self.operator.configured_secret(), self.queue.now)
            peer.on_write = partial(self._on_write, host, peer)
            peer.store.set_callbacks(frozen_error=lambda _: _exited_error(host))
            peer.components.quotas.expect(list(self.hosts_by_name))
            self.checkers.on_start(host, peer, self.queue.now)
            peer.start(host.clocks.monotonic(), join, has_fixed_port=host.boots > 1)
        except CrdtError as error:
            self._abort_process(host, Kind.UNFIT, f"its disk is damaged: {error}")
        else:
            self.perform(host, peer, host.clocks.monotonic())

    def _finish_leave(self, host: Host) -> None:
        """Stop a process whose graceful leave is complete."""
        self.recorder.record(Kind.LEFT, host)
        self.checkers.on_exit(host, self.network, self.queue.now)
        host.reset_process_state()
        host.departed = True

    def _abort_process(self, host: Host, kind: Kind, reason: str) -> None:
        """Stop a process without a graceful leave, as when a real node exits with an error."""
        self.recorder.is_fault_free = False
        self.recorder.last_fault_at = self.queue.now
        self.recorder.cause = self.recorder.record(kind, host, reason.encode())
        self.fault_counts[kind.name.lower()] += 1
        self.checkers.on_exit(host, self.network, self.queue.now)
        host.reset_process_state()
        host.exit_reason = reason

    def member_of(self, node: str) -> str:
        """Return the member name of a node. Any other string is returned unchanged."""
        return self.hosts_by_name[node].member if node in self.hosts_by_name else node


def _exited_error(host: Host) -> SimError:
    return SimError(
        f"cannot modify this value: its process on {host.name} has exited or is leaving"
    )
