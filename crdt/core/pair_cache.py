"""Caches a computation on two causal contexts.

Thousands of keys often share a few extra contexts, and the result for a key depends only on those
objects. The cache compares contexts by identity, because comparing their dots would cost as much
as the computation.
"""

from collections.abc import Callable

from .context import CausalContext


class PairCache[T]:
    """Calls `function` once for each pair of contexts. It does not notice a change of a context."""

    __slots__ = ("_function", "_results")

    def __init__(self, function: Callable[[CausalContext, CausalContext], T]) -> None:
        self._function = function
        self._results: dict[tuple[int, int], tuple[T, CausalContext, CausalContext]] = {}
        """Each result also holds its arguments, so that no other context can get their IDs."""

    def __call__(self, first: CausalContext, second: CausalContext) -> T:
        """Return `function(first, second)`."""
        key = id(first), id(second)
        if key not in self._results:
            self._results[key] = self._function(first, second), first, second
        return self._results[key][0]
