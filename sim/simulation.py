"""The simulator, as a scenario uses it: with seconds, names, and errors for impossible calls."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import astuple, fields
from typing import Any, Protocol, TypeVar

from coterie.gossip import MemberEvent, Timing
from coterie.sim.driver import Driver
from coterie.sim.environment.disk import Snapshot
from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.host import how_many, named
from coterie.sim.environment.network import Faults, Network
from coterie.sim.environment.trace import NOBODY, Kind, Record, Trace
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import InvariantViolation, SimError, SimTimeout
from coterie.sim.invariants import Broken, Invariant, StuckError
from coterie.sim.node_handle import Handle
from coterie.sim.partitions import Cut, Grudge, cut_name, grouped, severed

LOOK = SECOND // 20
"""Virtual time between two looks at what a scenario waits for."""


class Looked(Protocol):
    """A node, as far as `disagreeing` looks at it."""

    @property
    def name(self) -> str:
        """Its name."""

    def digest(self) -> str:
        """The hash of its data."""


L = TypeVar("L", bound=Looked)


def disagreeing(nodes: Sequence[L], alive: Callable[[L], Iterable[str]], first: int = 0) -> int:
    """The place of a node that sees other members alive than these nodes, or whose data differs
    from that of another; -1 when all agree. The look begins with the node at `first`.
    """
    names, digest = sorted(node.name for node in nodes), ""
    for step in range(len(nodes)):
        place = (first + step) % len(nodes)
        digest = digest or nodes[place].digest()
        if sorted(alive(nodes[place])) != names or nodes[place].digest() != digest:
            return place
    return -1


def alive(node: Handle) -> list[str]:
    """The members that a node sees alive."""
    nodes = {host.member: host.name for host in node._world.hosts if host.hostname and host.running}
    return [nodes.get(name, name) for name, state in node.members().items() if state == "alive"]


def timed_out(timeout: float, now: int, seed: int) -> SimTimeout:
    """The error of a scenario that waited in vain."""
    at = now / SECOND
    return SimTimeout(f"not within {timeout} virtual seconds; now at {at} s, seed {seed}")


class Cluster(ABC):
    """What a scenario does to the network between its nodes, whatever runs on them."""

    _network: Network
    _trace: Trace

    def __init__(self, nodes: int, seed: int, faults: Faults | None) -> None:
        how_many(nodes)
        if type(seed) is not int:
            raise SimError(f"seed is an integer, not {seed!r}")
        if faults is not None and not isinstance(faults, Faults):
            raise SimError(f"faults is a Faults, not {faults!r}")
        self.seed = seed
        self.faults = Faults() if faults is None else faults
        self._indices = {f"n{index}": index for index in range(nodes)}
        self.cuts: dict[str, Cut] = {}
        """The last cut of each name, in force or not."""

    @abstractmethod
    def _time(self) -> int:
        """The virtual time, in nanoseconds."""

    def _disturb(self, kind: Kind, payload: bytes, a: int = NOBODY, b: int = NOBODY) -> None:
        """Record a fault of the network, or of the way from one host to another."""
        self._trace.record(self._time(), kind, a, b, payload)

    def partition(self, *groups: Collection[str], one_way: bool = False) -> None:
        """Cut the network into groups that do not reach each other; nodes in no group form one
        more.

        This replaces the previous partition. With `one_way`, only what the first group sends to the
        others is lost.
        """
        indices = grouped(groups, self._indices)
        told = self._network.partition(indices, one_way=one_way, now=self._time())
        self._disturb(Kind.PARTITION, told)

    def cut(
        self,
        cut: Grudge | Iterable[tuple[str, str]],
        *,
        name: str = "",
        flap: float = 0.0,
        refuses: bool = False,
    ) -> Cut:
        """Cut these ways too, each from one node to another, until `heal()` of the returned cut.

        `sim.partitions` makes the usual shapes. A cut replaces the one of the same name; one
        without a name gets one of its own. With `flap`, it is in force for that many seconds, then
        open for as many, and so on. With `refuses`, it is a firewall that rejects: the sender is
        told that no process has the port.
        """
        ways = severed(cut, self._indices)
        name = cut_name(name, self.cuts)
        flap_for = nanoseconds(flap, "flap")
        told = self._network.cut(name, ways, self._time(), flap_for, refuses=refuses)
        self._disturb(Kind.CUT, told)
        self.cuts[name] = Cut(name, self._network.cuts, self._mend)
        return self.cuts[name]

    def _mend(self, name: str) -> None:
        self._trace.record(self._time(), Kind.MEND, payload=name.encode())
        del self._network.cuts[name]

    def heal(self) -> None:
        """End the partition and every cut. Links keep what `link` set."""
        self._trace.record(self._time(), Kind.HEAL)
        self._network.heal()

    def link(
        self,
        a: str,
        b: str,
        *,
        loss: float | None = None,
        delay: float | None = None,
        **others: float | None,
    ) -> None:
        """Set the faults of the direction from `a` to `b`, until they are set again: any of
        `Faults`; the others are as everywhere.
        """
        way = named(a, self._indices), named(b, self._indices)
        if a == b:
            raise SimError(f"a link has two ends, and both are {a}")
        changed = self.faults.changed({"loss": loss, "delay": delay} | others)
        self._disturb(Kind.LINK, repr(astuple(changed)).encode(), *way)
        self._network.set_link(*way, changed)


class Simulation(Cluster):
    """A cluster of `nodes` members n0, n1, …, all started at time 0 and joining through n0."""

    def __init__(
        self,
        nodes: int,
        seed: int = 0,
        faults: Faults | None = None,
        *,
        keep: bool = False,
        timing: Timing | None = None,
        boot: bool = True,
    ) -> None:
        """With `keep`, every event is kept in `log`. Without `timing`, it is that of one site.
        Without `boot`, no node runs until `boot()`.
        """
        super().__init__(nodes, seed, faults)
        if timing is not None and not isinstance(timing, Timing):
            raise SimError(f"timing is a Timing, not {timing!r}")
        self._world = Driver(nodes, seed, self.faults, keep=keep, timing=timing)
        self._network, self._trace = self._world.network, self._world.trace
        self._handles = {host.name: Handle(self._world, host) for host in self._world.hosts}
        self._hosts = {host.name: host for host in self._world.hosts}
        self.snapshots: dict[str, Snapshot] = {}
        """Snapshots of disks that a plan took, by their names."""
        self.backups: dict[str, list[bytes]] = {}
        """Backups that a plan made, by their names."""
        self._running = False
        self._doubtful = 0  # the node that disagreed at the last `converged`
        self.replay = ""
        """The command that replays this run, if there is one; set by the caller."""
        if boot:
            self.boot()

    def __getitem__(self, name: str) -> Handle:
        """One node, by its name."""
        return self._handles[name]

    def __iter__(self) -> None:
        """Refused: Python would count from 0 through `[]` otherwise. `nodes` lists them."""
        raise TypeError("a Simulation is not iterable; its nodes are in .nodes")

    @property
    def nodes(self) -> tuple[Handle, ...]:
        """Every node, from n0 on, also those that do not run."""
        return tuple(self._handles.values())

    def boot(self) -> None:
        """Start every node, at time 0: for a simulation that was made without `boot`, to prepare
        something before the first datagram.
        """
        if any(host.boots for host in self._hosts.values()):
            raise SimError("the nodes were started already; restart() brings back one that ended")
        self._world.boot()

    # Time.

    @property
    def now(self) -> float:
        """Virtual seconds since the start."""
        return self._world.queue.now / SECOND

    def run(self, seconds: float) -> None:
        """Let this much virtual time pass, with every event in it."""
        self._advance(self._world.queue.now + nanoseconds(seconds, "seconds"))

    def run_until(self, predicate: Callable[[Simulation], bool], timeout: float) -> float:
        """Let time pass until `predicate(sim)` holds; returns the virtual seconds that this took.

        The predicate is called at once, every 50 virtual milliseconds, and at the time limit.
        Calling it leaves no trace.
        """
        queue = self._world.queue
        start = queue.now
        limit = start + nanoseconds(timeout, "timeout")
        while not predicate(self):
            if queue.now >= limit:
                raise timed_out(timeout, queue.now, self.seed)
            self._advance(min(queue.now + LOOK, limit))
        return (queue.now - start) / SECOND

    def at(self, seconds: float, action: Callable[[Simulation], object]) -> None:
        """Call `action(sim)` when the virtual time is `seconds`, during a run."""
        at = nanoseconds(seconds, "at")
        if at < self._world.queue.now:
            raise SimError(f"{seconds} s is in the past: it is {self.now} s")
        self._world.queue.put(at, action, self)

    def _time(self) -> int:
        return self._world.queue.now

    # The network.

    def _disturb(self, kind: Kind, payload: bytes, a: int = NOBODY, b: int = NOBODY) -> None:
        self._world.disturb(kind, a, b, payload)

    def heal(self) -> None:
        """End every cut, and let every NAT forward. Links keep what `link` set."""
        super().heal()
        self._world.forward_all()

    # Results.

    @property
    def messages(self) -> int:
        """Datagrams sent so far, also those that were lost."""
        return self._world.messages

    @property
    def befell(self) -> Mapping[str, int]:
        """How often each fault happened so far to a datagram, a disk or a process: "lost", "cut",
        "inbox full", "rotten" and so on.
        """
        return self._world.befell

    @property
    def events(self) -> list[tuple[float, str, MemberEvent]]:
        """Every membership event at every node so far: (virtual seconds, node, event)."""
        return self._world.events

    def unheard(self) -> list[tuple[str, str, Any]]:
        """The broadcasts that a running node has neither heard nor reported as lost, of origins
        that still run: (node, origin, payload). Empty some time after all nodes reach each other.
        """
        owed = self._world.watch.broadcasts.owed()
        return [(host.name, origin, said.payload) for host, origin, _, said in owed]

    @property
    def trace_hash(self) -> str:
        """The hash of all events so far: the same in every run of the same seed and scenario."""
        return self._world.trace.hexdigest()

    @property
    def log(self) -> Sequence[Record]:
        """Every event so far, in order. `SimError` without `keep`."""
        if self._world.trace.log is None:
            raise SimError("events were not kept: Simulation(…, keep=True)")
        return self._world.trace.log

    @property
    def wiretap(self) -> Wiretap:
        """Opens the datagrams in the `log`."""
        return self._world.wiretap

    def converged(self) -> bool:
        """Whether every running node sees exactly the running nodes alive, and all digests are
        equal.
        """
        running = [handle for handle in self._handles.values() if handle.running]
        # Begin with the node that disagreed last time: most looks end with the first one.
        first = self._doubtful % max(1, len(running))
        found = disagreeing(running, alive, first)
        self._doubtful = max(found, 0)
        return found < 0

    def violations(self) -> list[InvariantViolation]:
        """Every invariant that is or was broken, as the exception that `check` raises."""
        world = self._world
        found = world.watch.examine(
            world.hosts, world.queue.now, intact=world.network.intact, calm=world.calm
        )
        return [self._violation(broken) for broken in found]

    def found(self) -> list[InvariantViolation]:
        """Every invariant that was found broken during the run, without another check."""
        return [self._violation(broken) for broken in self._world.watch.broken]

    def broke(self, invariant: Invariant, node: str, detail: str) -> None:
        """Raise the `InvariantViolation` that the caller found now."""
        raise self._violation(Broken(invariant, node, self._world.queue.now, detail))

    def check(self) -> None:
        """Check every invariant; `InvariantViolation` for the first that is broken."""
        for violation in self.violations():
            raise violation

    def _advance(self, until: int) -> None:
        if self._running:
            raise SimError("run is called from within a run; put down what follows with at()")
        self._running = True
        try:
            self._world.queue.advance(until)
        except StuckError:
            raise self._violation(self._world.watch.broken[-1]) from None
        finally:
            self._running = False

    def _violation(self, broken: Broken) -> InvariantViolation:
        return InvariantViolation(
            invariant=broken.invariant.name,
            words=broken.invariant.words,
            detail=broken.detail,
            node=broken.node,
            time=broken.at / SECOND,
            seed=self.seed,
            replay=self.replay or f"{self.command(self.now)}, with the same calls of your program",
        )

    def command(self, seconds: float) -> str:
        """The command that runs this cluster from its start, without a scenario."""
        words = [
            f"coterie sim run --nodes {len(self._hosts)} --seconds {seconds} --seed {self.seed}"
        ]
        for field in fields(self.faults):
            value = getattr(self.faults, field.name)
            if value != field.default:
                words.append(f"--{field.name} {value}")
        return " ".join(words)
