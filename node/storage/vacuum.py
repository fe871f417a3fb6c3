"""Rebuilds a database without a copy of it, so that no remnant of a deleted record stays.

`VACUUM` builds a second database in temporary storage. In memory, that copy doubles the size of a
member, on all members at the same moment. In a temporary file, the copy takes the user's records
out of the data directory, which may be the only encrypted volume.

Instead, the file is attached a second time, which SQLite allows unless its cache is shared. In WAL
mode, that reader keeps seeing the last commit. One transaction deletes all rows, which
`secure_delete` overwrites with zeros, and copies them back from the reader.
"""

import os
import sqlite3
from pathlib import Path

SHRINK_SLICE_PAGES = 256
"""Number of free pages, 1 MiB, that one step returns to the file system."""


def can_shrink(database: sqlite3.Connection) -> bool:
    """Return whether `database` supports incremental vacuuming."""
    return bool(database.execute("PRAGMA auto_vacuum").fetchone()[0])


def vacuum(database: sqlite3.Connection, path: Path | None) -> None:
    """Rebuild `database`, which must have `secure_delete` on and its temporary storage in memory.

    `path` is the database's file, or None if that name may lead to another file by now. If the file
    cannot be attached, this function falls back to `VACUUM`.
    """
    if path is None or not _attach_again(database, path):
        database.execute("VACUUM")
        return
    try:
        _rewrite_rows(database)
    finally:
        database.execute("DETACH old")


def _attach_again(database: sqlite3.Connection, path: Path) -> bool:
    """Drop the free pages, and attach `path` as `old`. Return False if that is impossible."""
    execute = database.execute
    # The connection may return text as bytes.
    journal_mode = os.fsdecode(execute("PRAGMA journal_mode").fetchone()[0])
    locking_mode = os.fsdecode(execute("PRAGMA locking_mode").fetchone()[0])
    if (journal_mode, locking_mode) != ("wal", "normal") or not can_shrink(database):
        return False
    # Without free pages, the rewrite covers the whole file, and the WAL gets each page once.
    (free,) = execute("PRAGMA freelist_count").fetchone()
    for _ in range(0, free, SHRINK_SLICE_PAGES):
        database.executescript(
            f"PRAGMA incremental_vacuum({SHRINK_SLICE_PAGES}); PRAGMA wal_checkpoint(PASSIVE)"
        )
    try:
        execute("ATTACH ? AS old", (os.fsencode(path.absolute()),))
    except sqlite3.OperationalError:
        return False
    return True


def _rewrite_rows(database: sqlite3.Connection) -> None:
    execute = database.execute
    # SQLite 3.34 reports no deleted rows when it empties a WITHOUT ROWID table.
    (row_count,) = execute("SELECT count(*) FROM main.records").fetchone()
    with database:
        # `BEGIN IMMEDIATE` would lock the file under both names, and wait for itself.
        execute("BEGIN")
        execute("DELETE FROM main.records")
        # Without `OR ROLLBACK`, SQLite keeps each changed page in memory to undo the statement.
        copied = execute("INSERT OR ROLLBACK INTO main.records SELECT * FROM old.records").rowcount
        if copied != row_count:
            raise sqlite3.DatabaseError("state.db changed while it was being rewritten")
