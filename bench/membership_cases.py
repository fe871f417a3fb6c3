"""Cases of the membership benchmark. Each applies one kind of fault or load and returns samples.

A seed produces the same faults under every timing: which members crash or pause, and for how long,
does not depend on how the members behave. If an expected event does not happen within
`WAIT_TIMEOUT_SECONDS`, the timeout is used as the sample and the event is also counted as missed.
Omitting the sample would flatter the results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import product
from random import Random

from coterie.bench.membership_figures import Samples
from coterie.gossip import (
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberRecovered,
    MemberSuspected,
    Timing,
)
from coterie.sim import Faults, SimTimeout, Simulation

Play = Callable[..., Samples]
"""A case: `play(timing, seed, **how)`."""

Event = tuple[float, str, MemberEvent]
"""An entry of `Simulation.events`: the time, the observing node, and the event."""

WAIT_TIMEOUT_SECONDS = 120.0
"""Maximum virtual time to wait for an expected event."""
SETTLE_SECONDS = 5.0
"""Virtual time after convergence for gossip about the last change to finish."""
AFTERMATH_SECONDS = 60.0
"""Virtual time after a fault during which its suspicions can still turn into failures."""
MAX_FAULT_DELAY_SECONDS = 2.0
"""Maximum random delay before a fault, in virtual seconds. It is a multiple of every
configuration's probe interval.
"""


def crashes(
    timing: Timing,
    seed: int,
    *,
    trials: int,
    nodes: int = 100,
    loss: float = 0.01,
    power: bool = False,
) -> Samples:
    """Crash members one at a time, restarting each before the next crash.

    Samples the time to the first detection, and the time from then until every member knows.
    """
    sim, rng = formed(timing, seed, nodes, loss), Random(seed)
    samples: Samples = {"first": [], "spread": [], "missed": [], "false": []}
    for _ in range(trials):
        sim.run(rng.uniform(0.0, MAX_FAULT_DELAY_SECONDS))
        victim = rng.choice(sim.nodes)
        reports = FailureReports(sim, victim.name)
        crashed, before = sim.now, len(sim.events)
        victim.crash(power=power)
        missed = time_until(sim, reports.all_know, WAIT_TIMEOUT_SECONDS) >= WAIT_TIMEOUT_SECONDS
        first = min(reports.times.values(), default=crashed + WAIT_TIMEOUT_SECONDS)
        samples["first"].append(first - crashed)
        samples["spread"].append(
            WAIT_TIMEOUT_SECONDS if missed else max(reports.times.values()) - first
        )
        samples["missed"].append(float(missed))
        others = {node.name for node in sim.nodes} - {victim.name}
        false = events_about(sim.events[before:], MemberFailed, others)
        back = len(sim.events)
        victim.restart()
        time_until(sim, Simulation.converged, WAIT_TIMEOUT_SECONDS)
        sim.run(SETTLE_SECONDS)
        false += events_about(sim.events[back:], MemberFailed, {victim.name, *others})
        samples["false"].append(len(false))
    return samples


def stops(
    timing: Timing,
    seed: int,
    *,
    trials: int,
    seconds: float | Sequence[float],
    nodes: int = 100,
    loss: float = 0.0,
) -> Samples:
    """Pause members one at a time, for each duration in `seconds`.

    Samples whether the member was declared failed, how long it took to recover on all members,
    and how many other members were suspected or declared failed.
    """
    sim, rng = formed(timing, seed, nodes, loss), Random(seed)
    names = "seconds failed back suspected-others failed-others".split()
    samples: Samples = {name: [] for name in names}
    pauses = [seconds] if isinstance(seconds, (int, float)) else seconds
    for pause in (pause for _ in range(trials) for pause in pauses):
        sim.run(rng.uniform(0.0, MAX_FAULT_DELAY_SECONDS))
        victim, before = rng.choice(sim.nodes), len(sim.events)
        victim.pause()
        sim.run(pause)
        victim.resume()
        resumed_at = sim.now
        agreed = time_until(sim, Simulation.converged, WAIT_TIMEOUT_SECONDS) < WAIT_TIMEOUT_SECONDS
        sim.run(SETTLE_SECONDS)
        events = sim.events[before:]
        back = [
            at for at, _, _ in events_about(events, (MemberRecovered, MemberJoined), {victim.name})
        ]
        others = {node.name for node in sim.nodes} - {victim.name}
        samples["seconds"].append(pause)
        samples["failed"].append(float(bool(events_about(events, MemberFailed, {victim.name}))))
        samples["back"].append(
            max(0.0, *back, resumed_at) - resumed_at if agreed else WAIT_TIMEOUT_SECONDS
        )
        samples["suspected-others"].append(len(events_about(events, MemberSuspected, others)))
        samples["failed-others"].append(len(events_about(events, MemberFailed, others)))
    return samples


def starvation(
    timing: Timing,
    seed: int,
    *,
    starved: Sequence[int],
    service: Sequence[float],
    bad: Sequence[float],
    good: Sequence[float],
    lasting: float = 120.0,
    nodes: int = 100,
) -> Samples:
    """Starve `starved` members of CPU time in synchronized cycles, for `lasting` seconds.

    For `bad` seconds, these members take `service` seconds per datagram and timer, or are paused if
    `service` is 0. They then run normally for `good` seconds. Every combination of the four lists
    is run.

    The samples count how often a healthy member was declared failed, by any member and by healthy
    members. These are FP and FP- in section V of the Lifeguard paper.
    """
    rng = Random(seed)
    names = "starved service bad good false false-at-healthy suspected failed-starved".split()
    samples: Samples = {name: [] for name in names}
    for starved_count, each, slow_seconds, normal_seconds in product(starved, service, bad, good):
        sim = formed(timing, seed, nodes)
        slow = rng.sample(sim.nodes, starved_count)
        before, until = len(sim.events), sim.now + lasting
        while sim.now < until:
            for node in slow:
                node.slow(each) if each else node.pause()
            sim.run(slow_seconds)
            for node in slow:
                node.slow(0.0) if each else node.resume()
            sim.run(normal_seconds)
        sim.run(AFTERMATH_SECONDS)
        starved_names = {node.name for node in slow}
        healthy = {node.name for node in sim.nodes} - starved_names
        events = sim.events[before:]
        false = events_about(events, MemberFailed, healthy)
        seen = sum(observer in healthy for _, observer, _ in false)
        suspected = len(events_about(events, MemberSuspected, healthy))
        failed = len(events_about(events, MemberFailed, starved_names))
        row = (
            starved_count,
            each,
            slow_seconds,
            normal_seconds,
            len(false),
            seen,
            suspected,
            failed,
        )
        for name, value in zip(names, row, strict=True):
            samples[name].append(value)
    return samples


def quiet(
    timing: Timing, seed: int, *, seconds: float, nodes: int = 100, loss: float = 0.0
) -> Samples:
    sim = formed(timing, seed, nodes, loss)
    before, sent = len(sim.events), total_traffic(sim)
    sim.run(seconds)
    datagrams, octets = (now - then for now, then in zip(total_traffic(sim), sent, strict=True))
    names = {node.name for node in sim.nodes}
    events = sim.events[before:]
    return {
        "datagrams": [datagrams / nodes / seconds],
        "bytes": [octets / nodes / seconds],
        "suspected": [len(events_about(events, MemberSuspected, names))],
        "false": [len(events_about(events, MemberFailed, names))],
    }


def halves(timing: Timing, seed: int, *, seconds: float, nodes: int = 50) -> Samples:
    """Partition the cluster in half for `seconds`, and time convergence after healing."""
    sim = formed(timing, seed, nodes)
    names = [node.name for node in sim.nodes]
    Random(seed).shuffle(names)
    sim.partition(names[: nodes // 2], names[nodes // 2 :])
    sim.run(seconds)
    sim.heal()
    agreement = time_until(sim, Simulation.converged, 10 * WAIT_TIMEOUT_SECONDS)
    return {"agreement": [agreement], "missed": [float(agreement >= 10 * WAIT_TIMEOUT_SECONDS)]}


def cuts(timing: Timing, seed: int, *, nodes: Sequence[int], one: bool = False) -> Samples:
    """Partition a cluster of each size in `nodes` in half, or isolate a single member if `one`.

    Samples the time until each side has declared the whole other side failed. The time for an
    isolated member is sampled separately.
    """
    samples: Samples = {"known": [], "alone": [], "missed": [], "false": []}
    rng = Random(seed)
    for size in nodes:
        sim = formed(timing, seed, size)
        sim.run(rng.uniform(0.0, MAX_FAULT_DELAY_SECONDS))
        names = rng.sample([node.name for node in sim.nodes], size)
        parts = names[:1] if one else names[: size // 2], names[1 if one else size // 2 :]
        sim.partition(*parts)
        known = PartitionReports(sim, *parts)
        missed = time_until(sim, known.by_all, WAIT_TIMEOUT_SECONDS) >= WAIT_TIMEOUT_SECONDS
        sim.run(SETTLE_SECONDS)
        known.by_all(sim)
        samples["known"].append(max(known.times[name] for part in parts[one:] for name in part))
        samples["alone"] += [known.times[names[0]]] * one
        samples["missed"].append(float(missed))
        samples["false"].append(known.false)
    return samples


def survivors(timing: Timing, seed: int, *, nodes: Sequence[int]) -> Samples:
    """Crash all processes but one, and time how long the survivor takes to detect every crash.

    `nodes` lists the cluster sizes. The hosts stay up and answer probes with ICMP port unreachable.
    """
    samples: Samples = {"known": [], "missed": []}
    rng = Random(seed)
    for size in nodes:
        sim = formed(timing, seed, size)
        sim.run(rng.uniform(0.0, MAX_FAULT_DELAY_SECONDS))
        last, *rest = rng.sample([node.name for node in sim.nodes], size)
        known = PartitionReports(sim, [last], rest)
        for name in rest:
            sim[name].crash()
        missed = (
            time_until(sim, partial(known.by, last), WAIT_TIMEOUT_SECONDS) >= WAIT_TIMEOUT_SECONDS
        )
        samples["known"].append(known.times[last])
        samples["missed"].append(float(missed))
    return samples


def joining(timing: Timing, seed: int, *, nodes: int) -> Samples:
    """Start all members concurrently with one seed address, and time convergence."""
    sim = Simulation(nodes, seed, timing=timing)
    full = time_until(sim, Simulation.converged, WAIT_TIMEOUT_SECONDS)
    return {"full": [full], "missed": [float(full >= WAIT_TIMEOUT_SECONDS)]}


# Helpers.


class FailureReports:
    """Tracks when each member first reported a given member as failed."""

    def __init__(self, sim: Simulation, name: str) -> None:
        self.times: dict[str, float] = {}
        self._name = name
        self._read = len(sim.events)

    def all_know(self, sim: Simulation) -> bool:
        """Return whether all running members have reported the failure."""
        for at, observer, _ in events_about(sim.events[self._read :], MemberFailed, {self._name}):
            self.times.setdefault(observer, at)
        self._read = len(sim.events)
        return all(node.name in self.times for node in sim.nodes if node.running)


class PartitionReports:
    """Tracks when each member has reported the whole other side of a partition as failed."""

    def __init__(self, sim: Simulation, one: Iterable[str], other: Iterable[str]) -> None:
        one, other = set(one), set(other)
        self.times = dict.fromkeys([*one, *other], WAIT_TIMEOUT_SECONDS)
        """For each member, the seconds until it had reported the whole other side."""
        self.false = 0
        """The number of false reports, meaning reports about the reporter's own side."""
        self._missing = {name: set(other) for name in one} | {name: set(one) for name in other}
        self._began, self._read = sim.now, len(sim.events)

    def by_all(self, sim: Simulation) -> bool:
        for at, observer, event in events_about(
            sim.events[self._read :], MemberFailed, {*self.times}
        ):
            missing = self._missing[observer]
            self.false += event.member.name not in missing
            missing.discard(event.member.name)
            if not missing:
                self.times[observer] = min(self.times[observer], at - self._began)
        self._read = len(sim.events)
        return not any(self._missing.values())

    def by(self, name: str, sim: Simulation) -> bool:
        self.by_all(sim)
        return not self._missing[name]


def formed(timing: Timing, seed: int, nodes: int, loss: float = 0.0) -> Simulation:
    """Return a converged cluster in which gossip about the joins has finished."""
    sim = Simulation(nodes, seed, Faults(loss=loss), timing=timing)
    sim.run_until(Simulation.converged, WAIT_TIMEOUT_SECONDS)
    sim.run(SETTLE_SECONDS)
    return sim


def time_until(sim: Simulation, predicate: Callable[[Simulation], bool], limit: float) -> float:
    """Run until `predicate` holds, and return the virtual seconds elapsed, at most `limit`."""
    try:
        return sim.run_until(predicate, limit)
    except SimTimeout:
        return limit


def events_about(
    events: Iterable[Event],
    kind: type[MemberEvent] | tuple[type[MemberEvent], ...],
    names: set[str],
) -> list[Event]:
    """Return the events of type `kind` that concern any member in `names`."""
    return [each for each in events if isinstance(each[2], kind) and each[2].member.name in names]


def total_traffic(sim: Simulation) -> tuple[int, int]:
    """Return the total datagrams and bytes that the members have sent so far."""
    counts = [node.statistics() for node in sim.nodes]
    return sum(each.datagrams_sent for each in counts), sum(each.bytes_sent for each in counts)
