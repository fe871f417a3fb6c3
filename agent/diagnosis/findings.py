"""The findings that `coterie doctor` reports."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

MIN_FREE_BYTES = 100 * 2**20
"""Free space below which the data directory's disk is reported as nearly full."""

MAX_LISTED_NAMES = 8

CHECKED_EVENTS = (
    "address.changed",
    "certificate.expiring",
    "certificate.expired",
    "data.behind",
    "data.lost",
    "data.partial",
    "job.failed",
    "join.undelivered",
    "network.small_mtu",
    "secret.outdated",
)
"""Log events that no finding quotes, because a dedicated check covers their cause. Some of these
checks have the name of their event.
"""


class Finding(NamedTuple):
    """A problem and a suggested fix."""

    check: str
    """The name of the check. Scripts may rely on these names, so they must not change."""
    what: str
    remedy: str = ""

    def __str__(self) -> str:
        """Return the line that `coterie doctor` prints."""
        return f"{self.check}: {self.what}" + (f"; try: {self.remedy}" if self.remedy else "")


def format_names(names: Sequence[str]) -> str:
    """Join `names` with commas, and abbreviate a long list."""
    omitted = len(names) - MAX_LISTED_NAMES
    return ", ".join(names[:MAX_LISTED_NAMES]) + (f" and {omitted} more" if omitted > 0 else "")


def check_free_space(directory: Path, free: int) -> Iterator[Finding]:
    """Yield a finding if the disk of `directory` has too few `free` bytes."""
    if free < MIN_FREE_BYTES:
        yield Finding("disk", f"{directory} has only {free >> 20} MiB free", "free up disk space")
