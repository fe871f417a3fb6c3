"""Implements `--against PYTHON`: compares this release with the one in another interpreter."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from coterie.bench import channel
from coterie.bench.measure import UNFINISHED, Comparison, Measurement, Progress

ROUNDS = 3


def release_name(python: str) -> str:
    """Return the name of the directory that contains the interpreter's virtual environment."""
    return Path(python).parent.parent.resolve().parent.name


def compare_releases(
    topics: Sequence[str], python: str, progress: Progress
) -> Iterator[Measurement]:
    """Run each topic alternately in both releases, and yield the measurements that both report."""
    name = release_name(python)
    for topic in topics:
        taken: dict[str, list[dict[str, Any]]] = {sys.executable: [], python: []}
        for turn in range(ROUNDS):
            for each, measurements in taken.items():
                progress(f"{topic}: {each}, {turn + 1} of {ROUNDS}")
                measurements.append(run_topic(topic, each, progress))
        ours, theirs = taken.values()
        for what, measurement in ours[0].items():
            if what in theirs[0]:
                values = [[run[what]["value"] for run in runs] for runs in (ours, theirs)]
                samples = [[UNFINISHED if v is None else v for v in each] for each in values]
                beside = [Comparison.of(name, *samples)]
                yield Measurement.of(topic, what, samples[0], measurement["unit"], beside)
            else:
                progress(f"{topic}: skipping {what!r}, because {name} has no row with this label")


def run_topic(topic: str, python: str, progress: Progress) -> dict[str, Any]:
    """Run `topic` once with the interpreter `python`, and return its measurements by label."""
    if topic == "channel":
        return {
            measurement.what: asdict(measurement)
            for measurement in channel.measure(progress, python=python)
        }
    command = [python, "-P", "-m", "coterie", "bench", topic, "-o", "json"]
    done = subprocess.run(
        command, cwd=gettempdir(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=True
    )
    return {measurement["what"]: measurement for measurement in json.loads(done.stdout)["figures"]}
