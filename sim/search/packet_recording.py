"""Records what happened to single datagrams in one run, as steps that repeat it in another.

In a plan with probabilities, chance decides the fate of every datagram. To find out which of them
matter, shrinking plays the plan once, writes a step `fate` for each datagram that was lost, delayed
or duplicated, and removes the probabilities. A datagram that arrived with altered bytes is recorded
as lost, because its receiver rejects it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.link import Copy, Way
from coterie.sim.environment.network import Network
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import play
from coterie.sim.simulation import Simulation


class Notes:
    """Wraps the network of a run, and writes a step for each datagram that a fault changed."""

    def __init__(self, usual: int) -> None:
        self.steps: list[Step] = []
        self._usual = usual
        # By link: the time of the last datagram, how many left at that time, and for how many of
        # these there is a step.
        self._sent: dict[Way, tuple[int, int, int]] = {}

    def listen(self, sim: Simulation) -> None:
        """Record the datagrams of a run from now on."""
        self._network: Network = sim._world.network
        self._carry = self._network.carry
        setattr(self._network, "carry", self._noted)  # noqa: B010  # an instance, for one run

    def _noted(
        self, source: int, destination: int, datagram: bytes, now: int = 0
    ) -> Sequence[Copy]:
        cut = self._network.befell["cut"]
        copies = self._carry(source, destination, datagram, now)
        if self._network.befell["cut"] == cut:
            good = [copy.delay for copy in copies if copy.datagram is datagram]
            self._note((source, destination), good, now)
        return copies

    def _note(self, way: Way, arrives: list[int], now: int) -> None:
        """Write the step for a datagram.

        A `fate` step applies to the next datagram of a link, so its time is just after the previous
        datagram. If several leave at the same nanosecond, all get a step, also undisturbed ones.
        """
        at, many, noted = self._sent.get(way, (-1, 0, 0))
        many, noted = (many + 1, noted) if at == now else (1, 0)
        if arrives != [self._usual]:
            before = now - 1 if now else 0
            good = self._step(before, way, [self._usual])
            self.steps += [good] * (many - 1 - noted)
            self.steps.append(self._step(before, way, arrives))
            noted = many
        self._sent[way] = now, many, noted

    def _step(self, at: int, way: Way, arrives: list[int]) -> Step:
        arguments: dict[str, Any] = {"a": f"n{way[0]}", "b": f"n{way[1]}"}
        if arrives:
            arguments["arrives"] = [delay / SECOND for delay in arrives]
        return Step(at / SECOND, "fate", arguments)


def noted(plan: Plan) -> tuple[Step, ...]:
    """Play a plan, and return a `fate` step for each datagram that a fault changed."""
    notes = Notes(nanoseconds(plan.faults.delay, "delay"))
    play(plan, before=notes.listen)
    return tuple(notes.steps)
