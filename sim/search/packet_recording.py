"""Records the outcome of individual datagrams as steps that reproduce them in another run.

In a probabilistic plan, each datagram's outcome is random. To find the outcomes that matter, the
shrinker runs the plan once, records a `fate` step for each lost, delayed or duplicated datagram,
and removes the probabilities. A corrupted datagram is recorded as lost, because the receiver
rejects it.
"""

from __future__ import annotations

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
        # Per link: the latest send time, the number of datagrams sent then, and how many of them
        # have a step.
        self._sent: dict[Direction, tuple[int, int, int]] = {}

    def listen(self, sim: Simulation) -> None:
        """Record the datagrams of a run from now on."""
        self._network: Network = sim._driver.network
        self._carry = self._network.carry
        setattr(self._network, "carry", self._carry_and_record)  # noqa: B010  # For this run only.

    def _carry_and_record(
        self, source: int, destination: int, datagram: bytes, now: int = 0
    ) -> Sequence[Arrival]:
        cut = self._network.fault_counts["cut"]
        copies = self._carry(source, destination, datagram, now)
        if self._network.fault_counts["cut"] == cut:
            good = [copy.delay for copy in copies if copy.datagram is datagram]
            self._record((source, destination), good, now)
        return copies

    def _record(self, link: Direction, arrives: list[int], now: int) -> None:
        """Record the step for a datagram.

        A `fate` step applies to the next datagram on a link, so it is scheduled just before the
        send. If several datagrams are sent in the same nanosecond, the unaffected ones before an
        affected datagram need steps too.
        """
        at, count, recorded = self._sent.get(link, (-1, 0, 0))
        count, recorded = (count + 1, recorded) if at == now else (1, 0)
        if arrives != [self._base_delay]:
            before = now - 1 if now else 0
            good = self._step(before, link, [self._base_delay])
            self.steps += [good] * (count - 1 - recorded)
            self.steps.append(self._step(before, link, arrives))
            recorded = count
        self._sent[link] = now, count, recorded

    def _step(self, at: int, link: Direction, arrives: list[int]) -> Step:
        arguments: dict[str, Any] = {"a": f"n{link[0]}", "b": f"n{link[1]}"}
        if arrives:
            arguments["arrives"] = [delay / SECOND for delay in arrives]
        return Step(at / SECOND, "fate", arguments)


def record_packet_outcomes(plan: Plan) -> tuple[Step, ...]:
    """Run `plan` and return a `fate` step for each datagram affected by a fault."""
    recorder = PacketRecorder(nanoseconds(plan.faults.delay, "delay"))
    run_plan(plan, before=recorder.listen)
    return tuple(recorder.steps)
