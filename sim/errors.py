"""Exceptions raised by the simulator. All derive from `SimError`."""

from functools import partial
from typing import Any


def format_violation(invariant: str, words: str, detail: str, where: str, replay: str) -> str:
    """Format a violation on one line. `where` is empty, or continues "invariant violated"."""
    return f"invariant violated{where}: {words} [{invariant}]; seen: {detail}; replay: {replay}"


class SimError(Exception):
    """A simulator call was invalid and had no effect. Also the base of all simulator errors."""


class SimTimeout(SimError, TimeoutError):  # noqa: N818  # The name is public.
    """A condition did not become true before the timeout. The simulation can still continue."""


class InvariantViolation(SimError, AssertionError):  # noqa: N818  # The name is public.
    """A protocol guarantee was violated, which indicates a bug in coterie.

    The message includes the command that reproduces the violation.

    Attributes:
        invariant: The ID of the invariant.
        words: A description of the invariant.
        detail: The observation that violates the invariant.
        node: The node at which the violation was detected.
        time: The virtual time of the violation, in seconds.
        seed: The seed of the run.
        replay: The command that reproduces the violation.
    """

    def __init__(
        self,
        *,
        invariant: str,
        words: str,
        detail: str,
        node: str,
        time: float,
        seed: int,
        replay: str,
    ) -> None:
        where = f" on {node} at {time:.9f} s, seed {seed}"
        super().__init__(format_violation(invariant, words, detail, where, replay))
        self.invariant = invariant
        self.words = words
        self.detail = detail
        self.node = node
        self.time = time
        self.seed = seed
        self.replay = replay

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, which by default cannot handle keyword-only arguments."""
        names = ("invariant", "words", "detail", "node", "time", "seed", "replay")
        return partial(type(self), **{name: getattr(self, name) for name in names}), (), vars(self)

    def to_data(self) -> dict[str, Any]:
        """Return the invariant, description, detail, node and time as JSON-compatible data."""
        names = ("invariant", "words", "detail", "node", "time")
        return {name: getattr(self, name) for name in names}
