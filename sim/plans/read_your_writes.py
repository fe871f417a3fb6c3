"""Read your writes: after each change, the value has to be what its type promises.

The check compares the values before and after a step, as a user reads them. It does not use the
events of the replica, so it notices when the events themselves are wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from coterie.crdt import BoundedCounter, CrdtError, MVRegister
from coterie.sim.plans.actions import place
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import same

Given = Mapping[str, Any]
"""The arguments of a step."""

AFTER: Mapping[str, Callable[[Any, Given], Any]] = {
    "increment": lambda before, given: before + given["amount"],
    "decrement": lambda before, given: before - given["amount"],
    "reset": lambda *_: 0,
    "transfer": lambda before, given: before - (given["to"] != given["node"]) * given["amount"],
    "enable": lambda *_: True,
    "disable": lambda *_: False,
    "assign": lambda _, given: (
        [given["value"]] if given.get("type") == MVRegister.NAME else given["value"]
    ),
    "add": lambda before, given: before | {given["element"]},
    "discard": lambda before, given: before - {given["element"]},
    "remove": lambda before, given: before - {given["element"]},
    "clear": lambda *_: frozenset(),
    "put": lambda before, given: before | {given["key"]: given["value"]},
    "update": lambda before, given: before | given["entries"],
    "delete": lambda before, given: {k: v for k, v in before.items() if k != given["key"]},
}
"""The value after a change, from the value before it, as if there were one user."""


class User:
    """The user of a step, who reads the value before it and after it."""

    def __init__(self, sim: Simulation, step: Step) -> None:
        """To be made just before the step is performed."""
        self._step = step
        self._place = place(step.do, step.arguments)
        self._watch, self._now = sim._world.watch, sim._world.queue.now
        self._host = sim._hosts[step.arguments["node"]]
        self._node = sim[self._host.name]
        self._before = self._seen() if self._node.running else None

    def done(self) -> None:
        """The step was performed: its change has to be visible."""
        do, given = self._step.do, self._step.arguments
        self._watch.report.checked("own-write")
        expected, found = AFTER[do](self._before, given), self._seen()
        if not same(found, expected):
            detail = f"after {do} of {dict(given)}: {found!r:.200}, not {expected!r:.200}"
            self._watch.promised(self._host.name, self._now, detail)

    def _seen(self) -> Any:
        """The value at the node. Of a bounded counter these are the rights: the value may include
        decrements of other members whose increments have not arrived yet.
        """
        try:
            value = self._place.open(self._node)
        except CrdtError:
            return None  # another type is there, so the step will have no effect
        return value.rights if self._place.kind == BoundedCounter.NAME else value.value
