"""The findings that `coterie doctor` reports."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

MIN_FREE_BYTES = 100 * 2**20
"""Free space below which the data directory's disk is reported as nearly full."""


class Finding(NamedTuple):
    """A problem and a suggested fix."""

    check: str
    """The name of the check. Scripts may rely on these names, so they must not change."""
    what: str
    remedy: str = ""

    def __str__(self) -> str:
        """Return the line that `coterie doctor` prints."""
        return f"{self.check}: {self.what}" + (f"; try: {self.remedy}" if self.remedy else "")


def check_free_space(directory: Path, free: int) -> Iterator[Finding]:
    """Yield a finding if `free`, the number of free bytes on the disk of `directory`, is too
    low.
    """
    if free < MIN_FREE_BYTES:
        yield Finding("disk", f"{directory} has only {free >> 20} MiB free", "free up disk space")
