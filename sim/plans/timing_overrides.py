"""Applies a plan's overrides to `gossip.Timing`.

Testing with a single value of a setting hides bugs that depend on the value, so random plans vary
some settings. A plan lists only the settings that it changes, with durations in seconds. The
remaining settings come from `Timing.lan()`.
"""

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import check_finite, nanoseconds
from coterie.sim.errors import SimError

POSITIVE_COUNTS = frozenset(
    "indirect_probes gossip_fanout retransmit_mult health_max confirmations verdicts "
    "horizon_events".split()
)

NON_NEGATIVE_COUNTS = frozenset({"witnesses", "refusals"})
"""The integer settings for which zero disables the feature."""

FACTORS = frozenset({"suspicion_mult", "suspicion_factor"})
"""The settings that are multipliers. All remaining numeric settings are durations."""


def build_timing(overrides: Mapping[str, Any]) -> Timing:
    """Return `Timing.lan()` with `overrides` applied. Raise `SimError` for an invalid override."""
    known = [field.name for field in fields(Timing)]
    changes: dict[str, Any] = {}
    for name, value in overrides.items():
        if name not in known:
            raise SimError(f"timing: unknown setting {name!r}; expected one of {', '.join(known)}")
        if name == "coordinated":
            if type(value) is not bool:
                raise SimError(f"timing: {name} must be true or false, got {value!r}")
            changes[name] = value
        elif name in POSITIVE_COUNTS or name in NON_NEGATIVE_COUNTS:
            if type(value) is not int:
                minimum = 0 if name in NON_NEGATIVE_COUNTS else 1
                raise SimError(f"timing: {name} must be an integer >= {minimum}, got {value!r}")
            changes[name] = value
        elif name in FACTORS:
            changes[name] = check_finite(value, f"timing: {name} must be a number")
        else:
            changes[name] = nanoseconds(value, f"timing: {name}")
    try:
        return replace(Timing.lan(), **changes)
    except ValueError as error:
        raise SimError(f"timing: {error}") from None
