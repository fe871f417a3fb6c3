"""An exception in coterie's own code is a failure of the run, like a broken promise.

Two crashes are the same failure when the same function raises the same type of exception. The name
of the broken invariant says both, so a plan shrinks to the smallest one with this crash, and a
saved plan names it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from textwrap import shorten
from traceback import walk_tb
from types import FrameType

from coterie.sim.environment.host import Host
from coterie.sim.errors import InvariantViolation, SimError
from coterie.sim.invariants import Broken, Invariant
from coterie.sim.node_handle import Handle
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation

NO_CRASH = Invariant("no-crash", "nothing raises")

OURS = "coterie."
"""Functions of these modules name a crash: a library that raises was called by one of them. The
prefix is not part of the name, so that plans that were saved without it still match."""

DETAIL_MAX = 300
"""Characters of an exception in a message: an exception may hold a whole state."""


@contextmanager
def nothing_raises(sim: Simulation) -> Iterator[None]:
    """Raise an exception of the block as an `InvariantViolation`; a `SimError` stays as it is."""
    try:
        yield
    except SimError:
        raise
    except Exception as error:
        raise _crash(sim, error) from error


def _crash(sim: Simulation, error: Exception) -> InvariantViolation:
    frames = [
        (frame, line)
        for frame, line in walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).startswith(OURS)
    ]
    nodes = (name for frame, _ in frames for name in _nodes(frame))
    last, line = frames[-1]
    kind, module = type(error).__name__, last.f_globals["__name__"].removeprefix(OURS)
    name = f"{NO_CRASH.name} ({kind} in {module}.{last.f_code.co_qualname})"
    seen = shorten(f"{kind}: {error}", DETAIL_MAX, placeholder=" …")
    return sim._violation(
        Broken(
            Invariant(name, NO_CRASH.words),
            next(nodes, "no node"),  # the outermost call belongs to the node whose event it was
            sim._world.queue.now,
            f"{seen} ({module}, line {line})",
        )
    )


def _nodes(frame: FrameType) -> Iterator[str]:
    """The nodes in the local variables of a function."""
    for value in frame.f_locals.values():
        match value:
            case Host(name=name) | Handle(name=name) | Step(arguments={"node": str(name)}):
                yield name
