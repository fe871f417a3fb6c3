"""The read-your-writes check: after a write, the local value must reflect that write.

The check compares the values that an application reads before and after a step. It does not rely on
the replica's updates, so it also catches cases where the updates themselves are wrong.

For a bounded counter, the check reads the node's rights. If two processes inherit the rights of the
same stopped process, only one keeps them. If the other process has already spent them, its rights
read as 0 until its increments have made up for the spent amount.
"""

from collections.abc import Callable, Mapping
from typing import Any

from coterie.crdt import BoundedCounter, CrdtError, MVRegister
from coterie.sim.invariants.catalog import Rule
from coterie.sim.plans.actions import write_target
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import values_equal

StepArguments = Mapping[str, Any]

EXPECTED_AFTER: Mapping[str, Callable[[Any, StepArguments], Any]] = {
    "increment": lambda before, arguments: before + arguments["amount"],
    "decrement": lambda before, arguments: before - arguments["amount"],
    "reset": lambda *_: 0,
    "transfer": lambda before, arguments: (
        before if arguments["to"] == arguments["node"] else before - arguments["amount"]
    ),
    "enable": lambda *_: True,
    "disable": lambda *_: False,
    "assign": lambda _, arguments: (
        [arguments["value"]] if arguments.get("type") == MVRegister.NAME else arguments["value"]
    ),
    "add": lambda before, arguments: before | {arguments["element"]},
    "discard": lambda before, arguments: before - {arguments["element"]},
    "remove": lambda before, arguments: before - {arguments["element"]},
    "clear": lambda *_: frozenset(),
    "put": lambda before, arguments: before | {arguments["key"]: arguments["value"]},
    "update": lambda before, arguments: before | arguments["entries"],
    "delete": lambda before, arguments: {k: v for k, v in before.items() if k != arguments["key"]},
}
"""A sequential model of each write action, which computes the new value from the old value."""


class OwnWriteCheck:
    """Reads a value before and after a step, and checks the difference."""

    def __init__(self, sim: Simulation, step: Step) -> None:
        """Read the value. Call this immediately before performing the step."""
        self._step = step
        self._target = write_target(step.do, step.arguments)
        self._oracle = sim._driver.checkers.oracle
        self._report = sim._driver.checkers.report
        self._now = sim._driver.queue.now
        self._node = sim[step.arguments["node"]]
        self._before = self._read() if self._node.running else None

    def after_step(self) -> None:
        """Check that the step's write is visible."""
        action = self._step.do
        arguments = self._step.arguments
        self._report.checked(Rule.READ_YOUR_WRITES)
        expected = EXPECTED_AFTER[action](self._before, arguments)
        found = self._read()
        has_no_rights = self._target.kind == BoundedCounter.NAME and self._before == 0
        # An increment first repays what the process has spent beyond its rights.
        if has_no_rights and found < expected and self._oracle.may_have_debts(self._target):
            return
        if not values_equal(found, expected):
            detail = f"after {action} of {dict(arguments)}: got {found!r:.200}"
            detail += f", not {expected!r:.200}"
            self._report(Rule.READ_YOUR_WRITES, self._node.name, self._now, detail)

    def _read(self) -> Any:
        """Return the value at the node, or the node's rights for a bounded counter.

        The value of a bounded counter may include remote decrements whose increments have not
        arrived yet.
        """
        try:
            value = self._target.open(self._node)
        except CrdtError:
            return None  # The value has a different type, so the step will have no effect.
        return value.rights if self._target.kind == BoundedCounter.NAME else value.value
