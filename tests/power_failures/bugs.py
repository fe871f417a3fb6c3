"""Removes syncs from the runner and its forks, to show that the scenarios notice a missing sync."""

import functools
import os
import sqlite3
import stat

from coterie import BlockingNode


class UnsyncedConnection(sqlite3.Connection):
    def execute(self, statement, *parameters):
        statement = statement.replace("synchronous=FULL", "synchronous=OFF")
        return super().execute(statement, *parameters)


def skip_commit_syncs():
    sqlite3.connect = functools.partial(sqlite3.connect, factory=UnsyncedConnection)


def skip_directory_syncs():
    fsync = os.fsync

    def sync_unless_directory(descriptor):
        if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
            fsync(descriptor)

    os.fsync = sync_unless_directory


def skip_waits():
    """Make `sync` return at once, so that a workload confirms writes that are only in memory."""
    BlockingNode.sync = lambda *_, **__: None


BUGS = {"commits": skip_commit_syncs, "directories": skip_directory_syncs, "waits": skip_waits}
