"""Checks what the SQLite library can do. Python usually loads the library of the host."""

import sqlite3
from contextlib import closing
from functools import cache

from coterie.node.errors import StartError

MIN_SQLITE_VERSION = (3, 26, 0)
"""The oldest library that supports a data directory."""

MIN_VERSION_TO_CONCAT_BYTES = 3_037_000
"""The first version for which `can_concat_bytes` is true, as a database header stores it."""


def require_sqlite(
    feature: str = "a data directory", minimum: tuple[int, int, int] = MIN_SQLITE_VERSION
) -> None:
    """Raise `StartError` if the library is older than `minimum`, which `feature` requires."""
    if sqlite3.sqlite_version_info < minimum:
        raise StartError(
            f"cannot use {feature} with SQLite {sqlite3.sqlite_version}",
            why=f"SQLite {'.'.join(map(str, minimum))} or later is required",
            remedy="upgrade the SQLite library, or use a Python that includes a newer library",
        )


@cache
def can_concat_bytes() -> bool:
    """Return whether `group_concat` preserves binary data.

    Before SQLite 3.37, the result ends at the first zero byte. No version promises anything else,
    so this function tests the library instead of comparing versions.
    """
    select = "SELECT hex(group_concat(column1, '')) FROM (VALUES (x'ff00'), (x'0080'))"
    # Tracing tools wrap `sqlite3.connect`, and would take this probe for a database of the node.
    with closing(sqlite3.Connection(":memory:")) as database:
        return bool(database.execute(select).fetchone()[0] == "FF000080")
