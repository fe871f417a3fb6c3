"""Selects benchmark cases by name. Names from earlier releases are still accepted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from coterie.bench.measure import Progress

T = TypeVar("T")

PREVIOUS_NAMES = {
    "pause": "stop",
    "restarts with disks": "boots with disks",
    "restarts without disks": "boots without disks",
    "sync of few differences": "few differ",
    "sync of one difference": "one differs",
    "replication latency": "visible",
    "host failure": "host gone",
    "paused for 2 s": "stopped for 2 s",
    "paused for 10 s": "stopped for 10 s",
    "partition into halves": "halves cut off",
    "one member isolated": "one cut off",
    "pause tolerance": "a stop forgiven",
    "CPU starvation": "some starved of CPU",
    "partition healing": "healed halves",
}


def is_selected(only: str, name: str, suffix: str = "") -> bool:
    """Return whether the current or previous name of a case, plus `suffix`, contains `only`."""
    return only in name + suffix or only in PREVIOUS_NAMES.get(name, name) + suffix


def select_cases(cases: Mapping[str, T], only: str, progress: Progress) -> dict[str, T]:
    """Return the cases that `--only` selects. If there are none, list all cases."""
    selected = {name: case for name, case in cases.items() if is_selected(only, name)}
    if not selected:
        progress(f"no case matches {only!r}; available cases: {', '.join(cases)}")
    return selected


def current_label(label: str) -> str:
    """Update a label of the form "case: metric" that an earlier release reported."""
    case, separator, metric = label.partition(": ")
    current_names = {previous: name for name, previous in PREVIOUS_NAMES.items()}
    return current_names.get(case, case) + separator + metric
