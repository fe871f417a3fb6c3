"""Tracks which broadcasts a worker has received, across all agents that serve it in turn.

For each sender, the worker keeps the position of the last broadcast that it has received, or no
longer expects. A new agent passes on all broadcasts that their senders still retain. The worker
takes those after its positions, and notices a loss if the agent skips beyond a position.
"""

import time
from collections.abc import Iterable

from coterie.adapters.host_agent.protocol import monotonic

MAX_POSITIONS = 8192
"""Maximum number of processes in a table. The least recently active process is evicted first."""

ORIGIN_WAIT_SECONDS = 15.0
"""How long a worker waits for its new agent to reach the members that the previous agent knew."""

NEW_PROCESS_NS = 60 * 10**9
"""An unknown process up to this age may have started between two agents. An older process was in
another cluster or partition, and its retained broadcasts may be days old.
"""

Process = bytes | int


def remember[T](table: dict[Process, T], process: Process, value: T) -> None:
    """Set the entry of `process`, and keep `table` within `MAX_POSITIONS`."""
    table.pop(process, None)
    table[process] = value
    if len(table) > MAX_POSITIONS:
        del table[next(iter(table))]


class Positions:
    """The positions of one subscription."""

    def __init__(self) -> None:
        self.is_resuming = False
        """Whether the current agent is not the first."""
        self._positions: dict[Process, int] = {}
        self._awaited: set[Process] = set()
        """The members that an earlier agent knew, and the current agent has not reached."""
        self._awaited_until = 0.0

    def merge(self, positions: Iterable[tuple[Process, int]], awaited: Iterable[Process]) -> None:
        """Advance to the `positions` of an agent, and expect news of the processes `awaited`."""
        for process, sequence in positions:
            remember(self._positions, process, max(sequence, self._positions.get(process, 0)))
        self._awaited.update(awaited)
        self._awaited_until = monotonic() + ORIGIN_WAIT_SECONDS

    def advance(
        self, process: Process, epoch: int, sequence: int, first_owed: int
    ) -> tuple[int, int]:
        """Move past an entry. Return by how many numbers, and how many earlier ones are lost."""
        self._awaited.discard(process)
        position = self._positions.get(process)
        lost = 0
        if position is None:
            is_new = epoch > time.time_ns() - NEW_PROCESS_NS
            position = 0 if self.is_resuming and is_new else first_owed - 1
            lost = position if self.is_resuming else 0
        remember(self._positions, process, max(position, sequence))
        return max(0, sequence - position), lost

    def give_up(self) -> bool:
        """Stop waiting for overdue members, and return whether there were any."""
        is_overdue = bool(self._awaited) and monotonic() > self._awaited_until
        if is_overdue:
            self._awaited.clear()
        return is_overdue
