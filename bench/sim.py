"""Measures the speed of the simulator relative to real time, on one core.

Forming a cluster is the expensive part, because all members start out knowing only n0 and must
learn about each other. A settled cluster sends little besides probes, and long runs spend most of
their time in that state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice
from time import perf_counter

from coterie.bench.measure import RUNS, Measurement, Progress, summarize
from coterie.gossip import Peer
from coterie.gossip.encryption.sessions import HINT_BYTES, Session, SessionTable
from coterie.gossip.wire.envelope import HEADER_BYTES, NONCE_BYTES, SESSION_FORM, TAG_BYTES
from coterie.sim import Simulation
from coterie.sim.invariants import Checkers
from coterie.sim.invariants.encryption import EncryptionChecker
from coterie.sim.plans.runner import run_plan
from coterie.sim.search.swarm import generate_plan

PLANS = 50
"""Number of random five-member plans per run of the swarm measurement."""
WINDOW_SECONDS = {10: 30.0, 100: 3.0, 1000: 0.5}
"""Virtual duration of one run, by cluster size."""
POLL_SECONDS = 0.05
"""Virtual time between checks for convergence."""
SETTLE_SECONDS = 20.0
"""Unmeasured virtual time after convergence. With 1,000 members, gossip about the joins continues
for about 15 seconds.
"""
FORMING_TIMEOUT_SECONDS = 300.0
"""Maximum real time for forming a cluster. A size that takes longer is reported and skipped."""

REST_OF_NONCE, TAG = bytes(NONCE_BYTES - HINT_BYTES), bytes(TAG_BYTES)


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure random plans, then the time to form and the steady-state speed for each size."""
    progress(f"five members, {PLANS} random plans")
    yield summarize("sim", "5 members, data, random faults", [*swarm()], "virtual s/s")
    for nodes, window in WINDOW_SECONDS.items():
        progress(f"{nodes:,} members, forming")
        simulation = Simulation(nodes=nodes, seed=1)
        wall_seconds = form_cluster(simulation)
        if not simulation.converged():
            progress(
                f"not formed after {wall_seconds:.0f} s, {simulation.now:.1f} virtual s: timed out"
            )
            continue
        label = f"{nodes:,} members, until formed"
        yield summarize("sim", f"{label}, simulated time", [simulation.now], "virtual s")
        yield summarize("sim", f"{label}, wall-clock time", [wall_seconds], "s")
        progress(f"{nodes:,} members, settled")
        simulation.run(SETTLE_SECONDS)
        for mode in ("settled", "bare"):
            if mode == "bare":
                strip(simulation)
            speeds = [window / timed_run(simulation, window) for _ in range(RUNS)]
            yield summarize("sim", f"{nodes:,} members, {mode}", speeds, "virtual s/s")


def swarm() -> Iterator[float]:
    """Yield the speed of complete random plans: clients, faults, checkers and real encryption.

    Each plan runs until the cluster has converged.
    """
    all_plans = (generate_plan(seed) for seed in count())
    plans = list(islice((plan for plan in all_plans if plan.nodes == 5), PLANS))
    for _ in range(RUNS):
        outcomes = [run_plan(plan) for plan in plans]
        virtual_seconds = sum(outcome.simulation.now for outcome in outcomes)
        yield virtual_seconds / sum(outcome.wall_seconds for outcome in outcomes)


def strip(simulation: Simulation) -> None:
    """Disable encryption and the checkers, leaving the members, the codec and the trace hash."""
    simulation._driver.checkers = NullCheckers()
    for host in simulation._driver.hosts:
        host.process._components.channel.sessions.__class__ = PlaintextSessions


def disable_checkers_and_disks(simulation: Simulation) -> list[Peer]:
    """Disable the checkers, disable persistence as in a default agent, and return the peers."""
    simulation._driver.checkers = NullCheckers()
    peers = [host.process for host in simulation._driver.hosts]
    for peer in peers:
        peer._components.persistence.is_durable = False
    return peers


class PlaintextSessions(SessionTable):
    """Sessions that skip encryption after the handshake but keep the datagram size."""

    def seal(self, session: Session, plaintext: bytes, join_key: bytes) -> bytes:
        """Frame the plaintext, using the session hint padded with zeros as the nonce."""
        if not session.is_established:
            return super().seal(session, plaintext, join_key)
        return SESSION_FORM + session.hint + REST_OF_NONCE + plaintext + TAG

    def open(
        self, datagram: bytes, join_keys: Callable[[], Iterable[bytes]]
    ) -> tuple[bytes, Session, int]:
        if datagram[:1] != SESSION_FORM:
            return super().open(datagram, join_keys)
        return datagram[HEADER_BYTES:-TAG_BYTES], self._hints[datagram[1 : 1 + HINT_BYTES]], 0


class NullCheckers(Checkers):
    """Checkers that ignore steps and datagrams."""

    def __init__(self) -> None:
        super().__init__()
        self.encryption = NullWireChecker(0, self.report)

    def on_step(self, *_: object) -> None:
        """Do nothing."""

    def on_write(self, *_: object) -> None:
        """Do nothing."""


class NullWireChecker(EncryptionChecker):
    """A checker that ignores all datagrams."""

    def on_send(self, *_: object, **__: object) -> None:
        """Do nothing."""

    def on_receive(self, *_: object) -> None:
        """Do nothing."""


def form_cluster(simulation: Simulation) -> float:
    """Run until the cluster converges or times out, and return the real seconds elapsed."""
    wall_seconds = 0.0
    while wall_seconds < FORMING_TIMEOUT_SECONDS and not simulation.converged():
        wall_seconds += timed_run(simulation, POLL_SECONDS)
    return wall_seconds


def timed_run(simulation: Simulation, seconds: float) -> float:
    """Run for `seconds` of virtual time, and return the real seconds elapsed."""
    started_at = perf_counter()
    simulation.run(seconds)
    return perf_counter() - started_at
