"""The event loop of the simulator: every host and the network, moved one event at a time.

This drives `gossip.Peer` as every driver has to: it waits for a datagram, a local write or the
deadline; makes one call; performs every effect in order; reads `next_wake`; and begins again. The
event queue holds at most three things for a host: a datagram that arrives, the one timer of its
process, and the moment at which a slow process is done with its current event.

A cluster that is left to itself needs this file alone. What a scenario does to it is in `handle.py`
(to a node) and in `simulation.py` (to the network).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from coterie.crdt import CrdtError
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
from coterie.gossip.effects import Trouble
from coterie.sim.environment.disk import DiskFault
from coterie.sim.environment.event_queue import SECOND, EventQueue, nanoseconds
from coterie.sim.environment.host import Host, known_by_heart
from coterie.sim.environment.network import QUOTED, Faults, Network
from coterie.sim.environment.random_streams import derived
from coterie.sim.environment.trace import NOBODY, Kind, Trace
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import SimError
from coterie.sim.invariants import WAKES_MAX, Checkers

FIRST = "first"
"""The name of the secret in the settings of all nodes."""

NAT_PORT = 1024
"""The port of every address that a NAT gives. Each rebind gets another host address."""

DELIVER, WAKE = Kind.DELIVER, Kind.WAKE
"""The most frequent kinds: to look one up in its enum costs more than a call (Python 3.11)."""

DELAY_CALM_MAX = SECOND // 20
"""The longest delay of a calm network: to members, a slower one may look like one with losses."""

REST_INTERVALS = 5
"""Probe intervals since the last fault, after which a cluster counts as undisturbed again."""


class Driver:
    """The state of a simulation, and everything that happens in it by itself."""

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
        self.network.on_rebind = self._forgotten_by_nat
        self.befell = self.network.befell
        self.trace = Trace(keep=keep)
        self._at = NOBODY  # the place in the log of the current event, which causes the next ones
        self.events: list[tuple[float, str, MemberEvent]] = []
        self.messages = 0
        self.calm = not faults.chancy and nanoseconds(faults.delay, "delay") <= DELAY_CALM_MAX
        self.disturbed = 0
        """The time of the last fault."""
        self.hosts = [Host(index, seed, self.queue, timing) for index in range(nodes)]
        self.watch = Checkers(self.hosts)
        self._at_address: dict[Address, Host] = {host.address: host for host in self.hosts}
        self._given: dict[Address, Host] = {}
        """Every address that a NAT ever gave to a host."""
        self._secret = derived(seed, "cluster secret")
        self.names = {host.name for host in self.hosts}
        self.expelled: set[str] = set()
        """The nodes that an operator has expelled, on any side of a partition."""
        self.erasures: dict[str, tuple[tuple[str, int], str | None]] = {}
        """The dot that marks the latest erasure of each name, and the erased key."""
        self.wiretap = Wiretap(self._secret)
        """Opens what is in the log."""
        self.manners: dict[tuple[str, int], tuple[int, bool]] = {}
        """How the users of other nodes answer a query, by its asker and its number: the nanoseconds
        that they need, and whether they decline."""

    def boot(self) -> None:
        """Start the first process of every host; all join through n0."""
        for host in self.hosts:
            if not host.starts_late:
                self._boot(host, [self.hosts[0].address] if host.index else [])

    def member_of(self, node: str) -> str:
        """Return the member name of a node. Any other string is returned unchanged."""
        return next((host.member for host in self.hosts if host.name == node), node)

    def _configured_secret(self) -> bytes:
        """Return the secret in the settings of the nodes.

        When the first secret is removed, operators put a valid one into the settings of every node.
        After an expulsion the members' saved keyrings decide.
        """
        if self.network.intact or self.expelled:
            return self._secret
        boots = self.watch.exemptions.boots.values()
        rings = [boot.peer.keys.ring for boot in boots]
        valid = [*max(rings, key=lambda ring: ring.version).secrets] if rings else []
        return self._secret if self._secret in valid or not valid else valid[0]

    def secret_of(self, text: str) -> bytes:
        """The secret that a text stands for; "first" is that of the start."""
        return self._secret if text == FIRST else derived(self.seed, "secret", text)

    # Processes.

    def restart(self, host: Host) -> None:
        """Start a new process on a host whose last one ended, from the records on its disk."""
        others = known_by_heart(host.index, len(self.hosts))
        self._boot(host, [self.hosts[other].address for other in others])

    def resume(self, host: Host) -> None:
        """Let a paused process go on: first its socket, then its timer."""
        self.disturb(Kind.RESUME, host.index)
        host.paused = False
        if host.service:
            self._serve_soon(host)
            return
        while host.inbox:
            datagram, source, self._at = host.inbox.popleft()
            self._receive(host, datagram, source)
        self.set_timer(host)

    def _boot(self, host: Host, join: Sequence[Address]) -> None:
        self._at = self.trace.record(self.queue.now, Kind.START, host.index)
        try:
            peer = host.boot(self.seed, self._configured_secret(), self.queue.now)
            peer.on_write = partial(self._wrote, host, peer)
            peer.store.refusal = lambda _: _ended(host)
            peer.quotas.expect([each.name for each in self.hosts])
            self.watch.booted(host, peer, self.queue.now)
            peer.start(host.clocks.monotonic(), join)
        except CrdtError as error:  # the records on the disk are damaged
            self._end(host, Kind.UNFIT, f"its disk is damaged: {error}")
        else:
            self.perform(host, peer, host.clocks.monotonic())

    def _end(self, host: Host, kind: Kind, trouble: str) -> None:
        """End a process that failed, without a leave, as a real one ends with an error."""
        self.calm = False
        self.disturbed = self.queue.now
        words = trouble.encode()
        self._at = self.trace.record(
            self.queue.now, kind, host.index, payload=words, cause=self._at
        )
        self.befell[kind.name.lower()] += 1
        self.watch.ended(host, self.queue.now)
        host.forget()
        host.trouble = trouble

    def _wrote(self, host: Host, peer: Peer) -> None:
        """A user changed data: `next_wake` may have moved to this very moment."""
        # A member that leaves still writes by itself, but its user must not.
        if host.peer is not peer or not (host.running or host.in_step):
            raise _ended(host)
        self._at = self.trace.record(self.queue.now, Kind.WRITE, host.index)
        self.watch.wrote(host, peer, self.queue.now)
        self.set_timer(host)

    def _arrive(
        self, host: Host, datagram: bytes, sender: Host, source: Address, cause: int
    ) -> None:
        """A datagram reaches a host, and the process on it if there is one."""
        kind, waits = DELIVER, host.waits
        if host.peer is None:
            kind = Kind.REFUSE if host.powered else Kind.VANISH
        elif waits and host.is_full:
            kind = Kind.VANISH
            self.befell["inbox full"] += 1
        self._at = self.trace.record(
            self.queue.now, kind, host.index, sender.index, datagram, cause
        )
        if kind is DELIVER:
            (self._keep if waits else self._receive)(host, datagram, source)
        elif kind is Kind.REFUSE:
            self._refuse(host, datagram, source)

    def _repeat(
        self, sender: Host, host: Host, datagram: bytes, source: Address, cause: int
    ) -> None:
        """Somebody repeats a datagram, in the name of its sender. Nobody hears a refusal of it."""
        if host.peer is not None and self.network.repeat(sender.index, host.index, self.queue.now):
            self._arrive(host, datagram, sender, source, cause)

    def _refuse(self, host: Host, datagram: bytes, source: Address) -> None:
        """A host without a process refuses a datagram, if a host still has the source address."""
        now, sender = self.queue.now, self._at_address.get(source)
        takes = None if sender is None else self.network.refuse(host.index, sender.index, now)
        if takes is not None:
            quoted = datagram[:QUOTED]
            self.queue.put(now + takes, self._bounce, sender, quoted, host, self._at)

    def _bounce(self, host: Host, quoted: bytes, refuser: Host, cause: int) -> None:
        """A refusal arrives. The sender may have ended, and another process may run there."""
        if host.peer is not None and not host.is_full:
            now = self.queue.now
            self._at = self.trace.record(now, Kind.BOUNCE, host.index, refuser.index, quoted, cause)
            (self._keep if host.waits else self._receive)(host, quoted, None)

    def _keep(self, host: Host, datagram: bytes, source: Address | None) -> None:
        """Keep a datagram while its process is busy or paused."""
        host.inbox.append((datagram, source, self._at))
        self._serve_soon(host)

    def _receive(self, host: Host, datagram: bytes, source: Address | None) -> None:
        """A process receives a datagram; without a source, one of its own that was refused."""
        peer = host.peer
        assert peer is not None
        clock = host.clocks.monotonic()
        self.watch.verdicts.woke, host.in_step = False, True
        if source is None:
            peer.refused(datagram, clock)
        elif self.network.intact:
            peer.receive(datagram, source, clock)
        else:
            before = self.watch.replays.before(host, peer, datagram)
            peer.receive(datagram, source, clock)
            self.watch.channel.received(host, peer, datagram, self.queue.now)
            self.watch.replays.after(host, peer, datagram, before, self.queue.now)
        self.perform(host, peer, clock)

    def _serve_soon(self, host: Host) -> None:
        """Let a slow process begin with the next event, unless it is busy with one."""
        if host.busy_until is None and not host.paused:
            host.busy_until = self.queue.now + host.service
            self.queue.put(host.busy_until, self._serve, host)

    def _serve(self, host: Host) -> None:
        """A slow process is done with an event: its effects happen now, and the next event begins.

        A timer that is due goes before the datagrams that wait, but not twice in a row.
        """
        if host.busy_until != self.queue.now:
            return  # that process ended
        host.busy_until = None
        if host.peer is None or host.paused:
            return
        at_timer = self._is_due(host) and not (host.inbox and host.at_timer)
        host.at_timer = at_timer
        if at_timer:
            self._do_wake(host, host.peer)
        elif host.inbox:
            datagram, source, self._at = host.inbox.popleft()
            self._receive(host, datagram, source)
        if host.inbox or self._is_due(host):
            self._serve_soon(host)
        else:
            self.set_timer(host)  # the deadline may have moved since

    def _is_due(self, host: Host) -> bool:
        wanted = None if host.peer is None else host.peer.next_wake
        return wanted is not None and host.clocks.virtual(wanted) <= self.queue.now

    def _wake(self, host: Host) -> None:
        """The timer of a process fires, unless it was set to another time or the process ended."""
        peer, now = host.peer, self.queue.now
        if peer is None or host.paused or host.due != now:
            return
        wanted = peer.next_wake
        due = None if wanted is None else host.clocks.virtual(wanted)
        if due is None or due > now:  # the deadline moved since
            host.due = due
            if due is not None:
                self.queue.put(due, self._wake, host)
            return
        host.due = None
        if host.service:
            self._serve_soon(host)
        else:
            self._do_wake(host, peer)

    def _do_wake(self, host: Host, peer: Peer) -> None:
        now = self.queue.now
        host.wakes = (now, host.wakes[1] + 1) if host.wakes[0] == now else (now, 1)
        millisecond, count = host.recent_wakes
        host.recent_wakes = now // 10**6, count + 1 if millisecond == now // 10**6 else 1
        if host.wakes[1] > WAKES_MAX or count > 50 * WAKES_MAX:  # also timers of 1 ns in a loop
            self.watch.stuck(host, now)
        self._at = self.trace.record(now, WAKE, host.index)
        clock = host.clocks.monotonic()
        self.watch.verdicts.woke = host.in_step = True
        peer.wake(clock)
        self.perform(host, peer, clock)

    def perform(self, host: Host, peer: Peer, clock: int) -> None:
        """Perform the effects of a process in order, and set its timer."""
        host.in_step = False
        if host.hostname or host.boots > 1:  # a clone may be renamed
            host.member = peer.name
        self.watch.stepped(host, peer, self.queue.now, clock)
        trouble = ""
        for effect in peer.effects():
            if isinstance(effect, Transmit):
                self._send(host, effect.datagram, effect.destination)
                continue
            if isinstance(effect, QuorumChanged | Trouble):
                continue  # advice to an application, and none runs here
            try:
                self._perform_one(host, effect)
            except DiskFault as fault:
                trouble = trouble or str(fault)
        if trouble:  # what it sent is under way: a node does not save before it sends
            self._end(host, Kind.HALT, trouble)
        elif not host.running and peer.phase == "left":
            self.trace.record(self.queue.now, Kind.LEFT, host.index, cause=self._at)
            self.watch.ended(host, self.queue.now)
            host.forget()
            host.departed = True
        else:
            self.set_timer(host)

    def _perform_one(self, host: Host, effect: Persist | MemberEvent | UserEffect) -> None:
        now = self.queue.now
        if isinstance(effect, Persist):
            payload = repr(effect.records).encode()
            self.trace.record(now, Kind.PERSIST, host.index, payload=payload, cause=self._at)
            host.disk.write(effect.records, now)
            if effect.tells:
                self.queue.put(now, self._saved, host, host.peer)
        elif not isinstance(effect, MemberEvent):
            payload = repr(effect).encode()
            self.trace.record(now, Kind.HEAR, host.index, payload=payload, cause=self._at)
            host.received.append(effect)
            self.watch.heard(host, effect, now, calm=self.calm)
            if isinstance(effect, QueryAsked) and host.peer is not None:
                think, _ = self.manners[effect.id.asker, effect.id.number]
                self.queue.put(now + think, self._answer, host, host.peer, effect)
        else:
            member = effect.member
            words = f"{type(effect).__name__} {member.name} {member.state} {member.incarnation}"
            self.trace.record(now, Kind.MEMBER, host.index, payload=words.encode(), cause=self._at)
            self.events.append((now / SECOND, host.name, effect))
            self.watch.told(host, effect, now, calm=self.calm)

    def _saved(self, host: Host, peer: Peer) -> None:
        """A process hears that its records are on the disk, if it still runs."""
        if host.peer is peer:
            clock = host.clocks.monotonic()
            host.disk.flush()
            host.in_step = True
            peer.saved(clock)
            self.perform(host, peer, clock)

    def _answer(self, host: Host, peer: Peer, asked: QueryAsked) -> None:
        """The user of a process answers a query, if that process still runs."""
        if host.peer is not peer or host.paused:
            return
        clock = host.clocks.monotonic()
        self.say(host, repr(asked.id))
        _, declines = self.manners[asked.id.asker, asked.id.number]
        if declines:
            peer.decline(asked.id, clock)
        else:
            answer = [host.name, asked.id.number, asked.topic]  # no two of a run are equal
            self.watch.queries.given(host, asked, answer, self.queue.now)
            peer.answer(asked.id, answer, clock)
        self.perform(host, peer, clock)

    def _send(self, host: Host, datagram: bytes, address: Address) -> None:
        self.messages += 1
        now = self.queue.now
        if self.trace.log is not None:
            self.wiretap.sent(host.process, datagram)
        self.watch.channel.sent(host, datagram, now, calm=self.calm)
        target = self._at_address.get(address)
        if target is None:
            self.trace.record(now, Kind.LOSE, host.index, NOBODY, datagram, self._at)
            return
        copies = self.network.carry(host.index, target.index, datagram, now)
        if not self.network.intact:
            self._record(host, target, datagram, now)
        if not copies:
            lost = self.trace.record(now, Kind.LOSE, host.index, target.index, datagram, self._at)
            takes = self.network.rejected(host.index, target.index, now)
            if takes is not None:
                self.queue.put(now + takes, self._bounce, host, datagram[:QUOTED], target, lost)
        for delay, copy, bent in copies:
            if bent:
                self.watch.channel.altered(copy)
            self.queue.put(now + delay, self._arrive, target, copy, host, host.seen_as, self._at)

    def _record(self, host: Host, target: Host, datagram: bytes, now: int) -> None:
        """Somebody may record a datagram, and repeat it."""
        again = self.network.repeated(host.index, target.index)
        if again is not None:
            after, index = again
            self.watch.replays.recorded(target, datagram)
            other = self.hosts[index]
            self.queue.put(now + after, self._repeat, host, other, datagram, host.seen_as, self._at)

    def set_timer(self, host: Host) -> None:
        """Put the timer of a process into the event queue, if it is sooner than the one there.

        A later deadline needs no new entry: the timer fires too early and sets itself again. So a
        deadline that moves back a thousand times costs one entry.
        """
        if host.peer is None or host.paused or host.busy_until is not None:
            return
        wanted = host.peer.next_wake
        if wanted is None:
            return
        due = host.clocks.virtual(wanted)
        if host.due is None or due < host.due:
            host.due = max(self.queue.now, due)
            self.queue.put(host.due, self._wake, host)

    def rebind(self, host: Host, *, forwarded: bool) -> None:
        """Let a NAT give a host a new address, where its datagrams come from.

        Datagrams to the previous address are lost, and so are those to the address that the member
        itself tells, unless the NAT forwards it.
        """
        self.disturb(Kind.REBIND, host.index, payload=b"%d" % forwarded)
        self.befell["rebound"] += 1
        if host.seen_as != host.address:
            del self._at_address[host.seen_as]
        low = len(self._given) + 1
        host.seen_as = Address(f"100.{64 + (low >> 16)}.{low >> 8 & 255}.{low & 255}", NAT_PORT)
        self._at_address[host.seen_as] = self._given[host.seen_as] = host
        if forwarded:
            self._at_address[host.address] = host
        else:
            self._at_address.pop(host.address, None)

    def forward_all(self) -> None:
        """Give every address that a host ever had back to it: members may have told each other any
        of them, and a member that knows none that works could never be called.
        """
        self._at_address |= self._given
        for host in self.hosts:
            self._at_address[host.address] = host

    def _forgotten_by_nat(self, index: int) -> None:
        host, at = self.hosts[index], self._at
        self.rebind(host, forwarded=host.address in self._at_address)
        self._at = at  # the datagram is caused by what its sender does, not by the NAT

    def disturb(
        self, kind: Kind, node: int = NOBODY, peer: int = NOBODY, payload: bytes = b""
    ) -> None:
        """Record a fault. Promises that only hold without faults are not checked from now on."""
        self.calm = False
        self.disturbed = self.queue.now
        self.watch.departures.disturbed()
        self._at = self.trace.record(self.queue.now, kind, node, peer, payload)

    @property
    def well(self) -> bool:
        """Whether no fault is in force, and none has been for a while."""
        network, now = self.network, self.queue.now
        clear = not (network.cuts or network.faults.chancy or network.faults.silent)
        quick = nanoseconds(network.faults.delay, "delay") <= DELAY_CALM_MAX
        able = not any(h.paused or h.service or h.clocks.drifts for h in self.hosts)
        rested = now - self.disturbed > REST_INTERVALS * self.hosts[0].timing.probe_interval
        return clear and quick and able and rested and not network.tuned

    # What users and operators do.

    def say(self, host: Host, words: str, kind: Kind = Kind.SAY) -> None:
        """Record what the user or the operator of a node does, which is no fault."""
        now = self.queue.now
        self._at = self.trace.record(now, kind, host.index, payload=words.encode())
        self.watch.channel.busy = now


def _ended(host: Host) -> SimError:
    return SimError(f"{host.name} no longer runs: this value belongs to a process that ended")
