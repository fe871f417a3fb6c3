"""Measures the speed of the simulator against real time, on one core.

Forming a cluster is the expensive part: at first all members know only n0, then each learns of each
other. A settled cluster sends little besides probes; long runs are mostly like that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice
from time import perf_counter

from coterie.bench.measure import RUNS, Figure, Progress
from coterie.gossip import Peer
from coterie.gossip.encryption.sessions import HINT_BYTES, Pair, Pairs
from coterie.gossip.wire.envelope import HEAD_BYTES, NONCE_BYTES, PAIR, TAG_BYTES
from coterie.sim import Simulation
from coterie.sim.invariants import Checkers
from coterie.sim.invariants.encryption import SealingChecker as Wire
from coterie.sim.plans.runner import play
from coterie.sim.search.swarm import draw

PLANS = 50
"""Random plans, with five members each, in one run of the first figure."""
WINDOW_SECONDS = {10: 30.0, 100: 3.0, 1000: 0.5}
"""Virtual seconds of one run, by number of members."""
POLL_SECONDS = 0.05
"""Virtual seconds between two checks whether the cluster has formed."""
SETTLE_SECONDS = 20.0
"""Virtual seconds after forming that are not measured: gossip about the joins goes on, among 1,000
members for some fifteen seconds."""
FORMING_SECONDS_MAX = 300.0
"""Limit on the real seconds of forming; beyond it there is a message instead of a figure."""

REST_OF_NONCE, TAG = bytes(NONCE_BYTES - HINT_BYTES), bytes(TAG_BYTES)


def measure(say: Progress) -> Iterator[Figure]:
    """The speed of random plans; for each size, the time to form and the speed afterwards."""
    say(f"five members, {PLANS} random plans")
    yield Figure.of("sim", "5 members, data, swarm of faults", [*swarm()], "virtual s/s")
    for nodes, window in WINDOW_SECONDS.items():
        say(f"{nodes:,} members, forming")
        simulation = Simulation(nodes=nodes, seed=1)
        wall = form(simulation)
        if not simulation.converged():
            say(f"not formed after {wall:.0f} s, {simulation.now:.1f} virtual s: gave up")
            continue
        what = f"{nodes:,} members, until formed"
        yield Figure.of("sim", f"{what}, in the simulation", [simulation.now], "virtual s")
        yield Figure.of("sim", f"{what}, in real time", [wall], "s")
        say(f"{nodes:,} members, settled")
        simulation.run(SETTLE_SECONDS)
        for what in ("settled", "bare"):
            if what == "bare":
                strip(simulation)
            speeds = [window / timed_run(simulation, window) for _ in range(RUNS)]
            yield Figure.of("sim", f"{nodes:,} members, {what}", speeds, "virtual s/s")


def swarm() -> Iterator[float]:
    """The speed of some random plans, complete: with users, faults, checkers, real encryption, and
    agreement at the end.
    """
    drawn = (draw(seed) for seed in count())
    plans = list(islice((plan for plan in drawn if plan.nodes == 5), PLANS))
    for _ in range(RUNS):
        outcomes = [play(plan) for plan in plans]
        virtual = sum(outcome.simulation.now for outcome in outcomes)
        yield virtual / sum(outcome.wall_seconds for outcome in outcomes)


def strip(simulation: Simulation) -> None:
    """Switch off encryption and checkers. What remains are the members, the codec and the trace
    hash.
    """
    simulation._world.watch = Blind()
    for host in simulation._world.hosts:
        host.process._channel.pairs.__class__ = Plain


def unwatched(simulation: Simulation) -> list[Peer]:
    """The members, from now on without checkers, and without disks, as agents are by default."""
    simulation._world.watch = Blind()
    peers = [host.process for host in simulation._world.hosts]
    for peer in peers:
        peer._persistence._durable = False
    return peers


class Plain(Pairs):
    """Datagrams of the same size, without encryption, once two members have met."""

    def seal(self, pair: Pair, plain: bytes, call_key: bytes) -> bytes:
        """The nonce is a hint, and zeros."""
        if not pair.answered:
            return super().seal(pair, plain, call_key)
        return PAIR + pair.hint + REST_OF_NONCE + plain + TAG

    def open(
        self, datagram: bytes, call_keys: Callable[[], Iterable[bytes]]
    ) -> tuple[bytes, Pair, int]:
        if datagram[:1] != PAIR:
            return super().open(datagram, call_keys)
        return datagram[HEAD_BYTES:-TAG_BYTES], self._hints[datagram[1 : 1 + HINT_BYTES]], 0


class Blind(Checkers):
    """Checkers that ignore steps and datagrams."""

    def __init__(self) -> None:
        super().__init__()
        self.channel = Deaf(0, self.report)

    def stepped(self, *_: object) -> None:
        """Nothing."""

    def wrote(self, *_: object) -> None:
        """Nothing."""


class Deaf(Wire):
    """A checker that ignores all datagrams."""

    def sent(self, *_: object, **__: object) -> None:
        """Nothing."""

    def received(self, *_: object) -> None:
        """Nothing."""


def form(simulation: Simulation) -> float:
    """Run until all members agree or the time is over; return the real seconds of the run."""
    wall = 0.0
    while wall < FORMING_SECONDS_MAX and not simulation.converged():
        wall += timed_run(simulation, POLL_SECONDS)
    return wall


def timed_run(simulation: Simulation, seconds: float) -> float:
    """Run for some virtual seconds; return the real ones."""
    began = perf_counter()
    simulation.run(seconds)
    return perf_counter() - began
