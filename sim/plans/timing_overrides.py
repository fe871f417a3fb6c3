"""The constants of `gossip.Timing` that a plan changes.

Runs with one value of a constant hide what depends on it, so random plans change some. A plan names
the constants that it changes, times in seconds; the others are those of one site (`Timing.lan()`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import finite, nanoseconds
from coterie.sim.errors import SimError

COUNTS = frozenset(
    "indirect_probes gossip_fanout retransmit_mult health_max confirmations verdicts "
    "horizon_events".split()
)
"""The constants that count something, from 1."""

COUNTS_FROM_ZERO = frozenset({"witnesses", "refusals"})
"""The constants that count something, where 0 turns it off."""

FACTORS = frozenset({"suspicion_mult", "suspicion_factor"})
"""The constants that are factors; the others are times."""


def tuned(overrides: Mapping[str, Any]) -> Timing:
    """The timing with these constants set; `SimError` for an impossible value."""
    known = [field.name for field in fields(Timing)]
    changes: dict[str, Any] = {}
    for name, value in overrides.items():
        if name not in known:
            raise SimError(f"timing: unknown constant {name!r}; known are {', '.join(known)}")
        if name == "coordinated":
            if type(value) is not bool:
                raise SimError(f"timing: {name} is true or false, not {value!r}")
            changes[name] = value
        elif name in COUNTS or name in COUNTS_FROM_ZERO:
            if type(value) is not int:
                least = 0 if name in COUNTS_FROM_ZERO else 1
                raise SimError(f"timing: {name} is a number from {least}, not {value!r}")
            changes[name] = value
        elif name in FACTORS:
            changes[name] = finite(value, f"timing: {name} is a number")
        else:
            changes[name] = nanoseconds(value, f"timing: {name}")
    try:
        return replace(Timing.lan(), **changes)
    except ValueError as error:
        raise SimError(f"timing: {error}") from None
