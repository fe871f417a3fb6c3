"""The canaries, which test the checkers.

A checker that never reports anything may be correct, or it may be unable to detect the problem. A
canary breaks one rule of the simulated code and adds the plan steps that expose the defect. The run
must then violate the invariant that the canary names. Canaries work by monkeypatching, so the
production code needs no hooks for them.

    coterie sim run --canary list
    coterie sim run --canary plaintext

Three canaries break the determinism of a run instead of a protocol. They can only be detected by
comparing processes, so `sim.analysis.determinism` executes the same run in several.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from coterie.sim.canaries import nondeterminism
from coterie.sim.canaries import protocol_defects as defects
from coterie.sim.errors import SimError
from coterie.sim.invariants import Invariant
from coterie.sim.invariants.catalog import Rule
from coterie.sim.plans.plan import Step

DETERMINISTIC = Invariant("deterministic", "the same seed produces the same run in every process")


@dataclass(frozen=True, slots=True)
class Canary:
    """An injectable defect, and the conditions under which a run detects it."""

    plant: Callable[[Any], None]
    """Injects the defect by calling the `setattr` method of its argument. See `planted`."""
    invariant: str
    """The ID of the invariant that the defect breaks."""
    workload: bool = False
    """Whether the defect is detectable only when applications write data."""
    steps: tuple[Step, ...] = ()
    """The plan steps that expose the defect."""
    breaks_determinism: bool = False
    """Whether the defect breaks the determinism of a run."""
    min_nodes: int = 2
    """The minimum cluster size at which the defect is detectable."""

    @property
    def name(self) -> str:
        """The name that `--canary` takes."""
        return self.plant.__name__.replace("_", "-")

    @property
    def description(self) -> str:
        """A one-line description of the defect, for `--canary list`."""
        return (self.plant.__doc__ or "").partition("\n")[0]


_CRASH_N3 = (Step(10.0, "crash", {"node": "n3", "power": True}),)


_ISOLATE_N3 = (Step(10.0, "partition", {"groups": [["n3"]]}), Step(25.0, "heal"))
_INCREMENTS = tuple(
    Step(5.0 + i, "increment", {"node": "n1", "name": "visitors", "amount": 1}) for i in range(5)
)
# During this one-way partition, the writes of n1 reach n0, but the writes of n0 do not reach n1.
_ONE_WAY_PARTITION = (
    Step(10.0, "partition", {"groups": [["n0"]], "one_way": True}),
    *(
        Step(10.1 + i / 10, "increment", {"node": f"n{i % 2}", "name": "unheard", "amount": 1})
        for i in range(20)
    ),
    Step(12.0, "heal"),
)

CANARIES = {
    canary.name: canary
    for canary in (
        Canary(defects.stale_claim, Rule.NO_REVIVAL, steps=_ISOLATE_N3, min_nodes=4),
        Canary(defects.second_life, Rule.NO_REVIVAL, steps=_CRASH_N3, min_nodes=4),
        Canary(defects.lying_ack, Rule.CRASH_DETECTED, steps=_CRASH_N3, min_nodes=4),
        Canary(defects.deaf, Rule.NO_FALSE_SUSPICION, min_nodes=4),
        Canary(defects.chatter, Rule.LOW_IDLE_TRAFFIC),
        Canary(defects.hoarder, Rule.BOUNDED_MEMORY),
        Canary(defects.lost_write, Rule.NO_LOST_WRITE, workload=True),
        Canary(defects.false_receipt, Rule.NO_FALSE_ACK, workload=True, steps=_ONE_WAY_PARTITION),
        Canary(defects.dot_twice, Rule.UNIQUE_DOTS, workload=True),
        Canary(defects.blind_digest, Rule.DISTINCT_DIGESTS, workload=True),
        Canary(defects.miscount, Rule.READ_YOUR_WRITES, steps=_INCREMENTS),
        Canary(defects.plaintext, Rule.NO_PLAINTEXT, workload=True),
        Canary(defects.same_nonce, Rule.UNIQUE_NONCES),
        Canary(nondeterminism.set_order, DETERMINISTIC.name, breaks_determinism=True, min_nodes=3),
        Canary(nondeterminism.id_order, DETERMINISTIC.name, breaks_determinism=True, min_nodes=3),
        Canary(nondeterminism.finaliser, DETERMINISTIC.name, breaks_determinism=True),
    )
}
"""All canaries, by name."""


def canary(name: str) -> Canary:
    """Return the canary named `name`.

    Raises:
        SimError: No canary has this name.
    """
    if name not in CANARIES:
        raise SimError(f"unknown canary {name!r}; expected one of: {', '.join(CANARIES)}")
    return CANARIES[name]


@contextmanager
def planted(name: str) -> Iterator[Canary | None]:
    """Inject the canary named `name` while the block runs. An empty name injects nothing."""
    if not name:
        yield None
        return
    found = canary(name)
    with ExitStack() as patches:

        def replace(target: Any, attribute: str, value: object) -> None:
            patches.enter_context(patch.object(target, attribute, value))

        found.plant(SimpleNamespace(setattr=replace))
        yield found
