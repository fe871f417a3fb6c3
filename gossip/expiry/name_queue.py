"""A priority queue for the names that wait to be hidden or removed."""

from sortedcontainers import SortedList

from .check_timer import MAX_CHECK_INTERVAL_NS

KEYS_PER_NAME = 8
"""One step for a name takes about as long as the removal of this many keys."""


class NameQueue:
    """Names, ordered by a time. Each name occurs at most once."""

    def __init__(self) -> None:
        self.times: dict[str, int] = {}
        self._sorted: SortedList[tuple[int, str]] = SortedList()

    def set(self, name: str, at: int | None) -> None:
        """Move `name` to the time `at`. None removes the name."""
        if self.times.get(name) != at:
            if name in self.times:
                self._sorted.remove((self.times.pop(name), name))
            if at is not None:
                self.times[name] = at
                self._sorted.add((at, name))

    def delay(self, now: int) -> int:
        """Return the time until the first name is due."""
        return self._sorted[0][0] - now if self.times else MAX_CHECK_INTERVAL_NS

    def pop_due(self, now: int) -> str | None:
        if self.delay(now) > 0:
            return None
        name: str = self._sorted.pop(0)[1]
        del self.times[name]
        return name
