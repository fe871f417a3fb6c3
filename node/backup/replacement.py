"""Keeps the backup of an empty cluster from replacing the only copy of the data.

Suppose that the nightly script runs while the service is stopped, or that an agent has lost its
disk. The member founds a cluster, is ready, and would write an empty file over the last backup.

The two backups then have no write in common. That alone is no reason to refuse: a renewed cluster
shares no write with its earlier backups either, nor does a repeated export. But these have about as
many entries as the file that they replace. Refusing only empty backups would miss a script that
writes one key, and would refuse a drained queue.
"""

import os
import struct
from pathlib import Path

from coterie.gossip.restore.manifest import MAX_TRAILER_BYTES, manifest_entries
from coterie.node.errors import BackupError
lazy from coterie.crdt.core.context import CausalContext
lazy from coterie.crdt.core.errors import CrdtError
lazy from coterie.crdt.maintenance.backup import decode_chunk
lazy from coterie.node.backup.file_format import read_chunks, read_header


def require_replaceable(old_path: str, new_path: str) -> None:
    """Raise `BackupError` if the old file has over twice the entries, and is of another cluster.

    A file that is missing, unreadable or no backup may be replaced.
    """
    try:
        old_entries = _count_entries(old_path)
        new_entries = _count_entries(new_path)
        if old_entries <= 2 * new_entries or _read_writes(old_path).common(_read_writes(new_path)):
            return
    except OSError, BackupError, CrdtError, struct.error:
        return
    raise BackupError(
        f"cannot replace {old_path!r}, a backup of another cluster with {old_entries} entries",
        why=f"this cluster has {new_entries}, and has never had any of that data",
        remedy="start the members that have the data, or restore the file; if this cluster is"
        " meant to be new, move the old file away",
    )


def _count_entries(path: str) -> int:
    with Path(path).open("rb") as file:
        file.seek(max(0, os.path.getsize(path) - MAX_TRAILER_BYTES))
        return manifest_entries(file.read()) or 0


def _read_writes(path: str) -> CausalContext:
    """Return the writes that the cluster of a backup had seen."""
    with Path(path).open("rb") as file:
        read_header(file)
        return decode_chunk(next(read_chunks(file), b"")).known
