"""What each member tells others of its limits, for the dashboard of an agent."""

from __future__ import annotations

from typing import Any

from coterie.crdt.values import pack

LIMITS = "coterie.limits"
"""The topic of the query that asks members for the limits that they use."""

LIMITS_MAX = 256
"""The most limits of a node whose use is counted. The one that was used longest ago is forgotten
then."""

ROOM = 700
"""The most bytes of an answer to such a query."""

NAME_SHOWN = 60
"""The characters of a name in it."""


class LimiterStats:
    """How often each limit of a node let something through, and refused it, since its start."""

    def __init__(self) -> None:
        self._used: dict[tuple[str, int, float], list[int]] = {}

    def note(self, what: tuple[str, int, float], n: int, *, admitted: bool) -> None:
        """A limit was asked."""
        used = self._used.pop(what, None) or [0, 0]
        used[not admitted] += n
        self._used[what] = used
        if len(self._used) > LIMITS_MAX:
            self._used.pop(next(iter(self._used)), None)

    def payload(self) -> list[Any]:
        """The answer to a `LIMITS` query: those that were used last, as many as fit."""
        rows, room = list[Any](), ROOM
        for (name, rate, per), (admitted, refused) in reversed([*self._used.items()]):
            row = [name[:NAME_SHOWN], rate, per, admitted, refused]
            room -= len(pack(row))
            if room < 0:
                break
            rows.append(row)
        return rows
