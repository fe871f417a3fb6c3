"""Lets a forked child open a database that its parent had open at the time of the fork.

SQLite shares one WAL index among all connections of a process to a file. Suppose that the parent
closes its node, which deletes the index file, and that the child then takes over the directory. The
child's new connection would use the deleted index of the inherited connection, which no other
process can see. The inherited connection must therefore be closed first.

Closing the last connection to a database deletes the WAL, which may now belong to another process.
A `ConnectionLock` prevents that. Where no such lock is available, the connection stays open.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from coterie.node.storage.connection_locks import DATABASE_LOCK_BYTES, ConnectionLock
from coterie.node.storage.files import open_databases

inherited_connections: dict[Path, sqlite3.Connection] = {}
"""The idle connections of this process's ancestors, by the absolute path of the database."""


def close_inherited_connection(path: Path) -> None:
    """Close an ancestor's connection to the database `path`, if any, without changing a file."""
    path = path.absolute()
    if path in inherited_connections and path.exists():
        with closing(ConnectionLock(path, DATABASE_LOCK_BYTES)) as lock:
            if lock.is_held and (connection := inherited_connections.pop(path, None)):
                connection.close()
                open_databases.discard(path)
