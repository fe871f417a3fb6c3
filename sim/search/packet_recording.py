"""Records the outcome of individual datagrams as steps that reproduce them in another run.

In a probabilistic plan, each datagram's outcome is random. To find the outcomes that matter, the
shrinker runs the plan once, records a `fate` step for each lost, delayed or duplicated datagram,
and removes the probabilities. A corrupted datagram is recorded as lost, because the receiver
rejects it.
"""

from collections.abc import Sequence
from typing import Any

from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.link import Arrival, Direction
from coterie.sim.environment.network import Network
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import run_plan
from coterie.sim.simulation import Simulation


class PacketRecorder:
    """Wraps the network of a run, and writes a step for each datagram that a fault changed."""

    def __init__(self, base_delay: int) -> None:
        self.steps: list[Step] = []
        self._base_delay = base_delay
        # Per link: the latest send time, and the datagrams sent at that time since the last step.
        self._unrecorded: dict[Direction, tuple[int, int]] = {}

    def attach(self, sim: Simulation) -> None:
        """Record the datagrams of a run from now on."""
        self._network: Network = sim._driver.network
        self._carry = self._network.carry
        setattr(self._network, "carry", self._carry_and_record)  # noqa: B010  # For this run only.

    def _carry_and_record(
        self, source: int, destination: int, datagram: bytes, now: int = 0
    ) -> Sequence[Arrival]:
        cut_count = self._network.fault_counts["cut"]
        arrivals = self._carry(source, destination, datagram, now)
        was_blocked_by_cut = self._network.fault_counts["cut"] > cut_count
        if not was_blocked_by_cut:
            intact_delays = [arrival.delay for arrival in arrivals if arrival.datagram is datagram]
            self._record((source, destination), intact_delays, now)
        return arrivals

    def _record(self, link: Direction, arrives: list[int], now: int) -> None:
        """Record the step for a datagram.

        A `fate` step applies to the next datagram on a link, so it is scheduled just before the
        send. If several datagrams are sent in the same nanosecond, the unaffected ones before an
        affected datagram need steps too.
        """
        sent_at, unaffected = self._unrecorded.get(link, (now, 0))
        if sent_at != now:
            unaffected = 0
        if arrives == [self._base_delay]:
            self._unrecorded[link] = now, unaffected + 1
            return
        at = max(0, now - 1)
        self.steps += [self._step(at, link, [self._base_delay])] * unaffected
        self.steps.append(self._step(at, link, arrives))
        self._unrecorded[link] = now, 0

    def _step(self, at: int, link: Direction, arrives: list[int]) -> Step:
        source, destination = link
        arguments: dict[str, Any] = {"a": f"n{source}", "b": f"n{destination}"}
        if arrives:
            arguments["arrives"] = [delay / SECOND for delay in arrives]
        return Step(at / SECOND, "fate", arguments)


def record_packet_outcomes(plan: Plan) -> tuple[Step, ...]:
    """Run `plan` and return a `fate` step for each datagram affected by a fault."""
    recorder = PacketRecorder(nanoseconds(plan.faults.delay, "delay"))
    run_plan(plan, before_boot=recorder.attach)
    return tuple(recorder.steps)
