"""Reports an exception in coterie's own code as an invariant violation.

Two crashes count as the same failure if the same function raises the same exception type. The name
of the violated invariant includes both, so shrinking finds the smallest plan with this particular
crash, and a saved plan identifies the crash.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from textwrap import shorten
from traceback import walk_tb
from types import FrameType

from coterie.sim.environment.host import Host
from coterie.sim.errors import InvariantViolation, SimError
from coterie.sim.invariants import Invariant, Violation
from coterie.sim.node_handle import Handle
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation

NO_CRASH = Invariant("no-crash", "no member raises an unexpected exception")

PACKAGE_PREFIX = "coterie."
"""Only functions in this package can name a crash, so a library error is attributed to its caller.

The prefix is removed from the name, so that plans saved without the prefix still match.
"""

MAX_DETAIL_CHARS = 300
"""The maximum length of the exception text in a violation. The text may contain an entire state."""


@contextmanager
def exceptions_as_violations(sim: Simulation) -> Iterator[None]:
    """Convert any exception in the block to an `InvariantViolation`, except for a `SimError`."""
    try:
        yield
    except SimError:
        raise
    except Exception as error:
        raise _to_violation(sim, error) from error


def _to_violation(sim: Simulation, error: Exception) -> InvariantViolation:
    frames = [
        (frame, line)
        for frame, line in walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).startswith(PACKAGE_PREFIX)
    ]
    nodes = (name for frame, _ in frames for name in _node_names(frame))
    # The outermost frame with a node belongs to the node that was handling the event.
    node = next(nodes, "no node")
    innermost, line = frames[-1]
    error_type = type(error).__name__
    module = innermost.f_globals["__name__"].removeprefix(PACKAGE_PREFIX)
    name = f"{NO_CRASH.name} ({error_type} in {module}.{innermost.f_code.co_qualname})"
    summary = shorten(f"{error_type}: {error}", MAX_DETAIL_CHARS, placeholder=" …")
    detail = f"{summary} ({module}, line {line})"
    invariant = Invariant(name, NO_CRASH.words)
    return sim._violation(Violation(invariant, node, sim._driver.queue.now, detail))


def _node_names(frame: FrameType) -> Iterator[str]:
    """Yield the names of the nodes that the local variables of `frame` refer to."""
    for value in frame.f_locals.values():
        match value:
            case Host(name=name) | Handle(name=name) | Step(arguments={"node": str(name)}):
                yield name
