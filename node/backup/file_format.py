"""The format of a backup file.

    header     "coterie backup VERSION" and a newline
    chunks     the output of `coterie.crdt.maintenance.backup`, each chunk prefixed with its length
    snapshots  in format 2, one further chunk for each shard that has data, then the writer table
    manifest   see `coterie.gossip.restore.manifest`
    trailer    a length of 0, then a hash of all preceding bytes

A restore verifies the whole file first, so a corrupt backup changes nothing. A backup contains only
data: no keys, member names, addresses or secrets.

If the cluster has a secret, the last chunk is a MAC that only members with that secret can compute.
An untrusted restore of a file without a valid MAC skips the values that an adapter would unpickle.
Like a captured datagram, the MAC lets an attacker guess passphrases offline.
"""

import struct
from collections.abc import Collection, Iterator
from hashlib import blake2b
from hmac import compare_digest
from typing import BinaryIO

from coterie.node.errors import BackupError
lazy from coterie.crdt.core.codec import encode
lazy from coterie.crdt.core.context import CausalContext
lazy from coterie.crdt.core.fragment import Fragment
lazy from coterie.crdt.store.formats import STORE
lazy from coterie.gossip.sharding.snapshot_format import SNAPSHOT_TAG, load_table_chunk
lazy from coterie.gossip.sharding.writer_table import WriterTable

FORMAT_VERSION = 1
"""The format of a backup without sharded data."""

SHARDED_FORMAT_VERSION = 2
"""The format of a backup with sharded data. Later versions are rejected."""

MAGIC = b"coterie backup "
HEADER = MAGIC + b"%d\n" % FORMAT_VERSION
SHARDED_HEADER = MAGIC + b"%d\n" % SHARDED_FORMAT_VERSION
MAX_HEADER_BYTES = len(HEADER) + 20

LENGTH = struct.Struct(">I")
"""The length of a chunk. A shard reaches its limit of 4 GiB only if the sharded maps have terabytes
of data. The backup then fails, instead of writing an unreadable file.
"""
HASH_BYTES = 32

BLOCK_BYTES = 2**18
"""The size of each read and write."""


class BackupEncoder:
    """Frames the chunks that follow `header` in a backup file."""

    def __init__(self, header: bytes) -> None:
        self._digest = blake2b(header, digest_size=HASH_BYTES)

    def frame(self, chunk: bytes) -> bytes:
        """Return the bytes for the next chunk."""
        frame = LENGTH.pack(len(chunk)) + chunk
        self._digest.update(frame)
        return frame

    def finish(self, key: bytes) -> bytes:
        """Return the end of the file, with a MAC if `key` is not empty."""
        end = (_mac_chunk(self._digest.digest(), key) if key else b"") + LENGTH.pack(0)
        self._digest.update(end)
        return end + self._digest.digest()


def _mac_chunk(prefix_hash: bytes, key: bytes) -> bytes:
    """Return the length-prefixed MAC chunk for the bytes that hash to `prefix_hash`."""
    hasher = blake2b(prefix_hash, digest_size=HASH_BYTES, key=key, person=b"coterie backup")
    # The MAC poses as a replica name, so that the chunk is an empty fragment.
    chunk = encode(STORE, Fragment({}, CausalContext([(hasher.hexdigest(), 1, 1)])))
    return LENGTH.pack(len(chunk)) + chunk


def read_header(file: BinaryIO) -> bytes:
    """Read and return the header, or raise `BackupError` unless it is that of a known format."""
    line = file.readline(MAX_HEADER_BYTES)
    if line in (HEADER, SHARDED_HEADER):
        return line
    if line and (HEADER.startswith(line) or SHARDED_HEADER.startswith(line)):
        raise damaged("the file is truncated")
    version = line.removeprefix(MAGIC).strip()
    if line.startswith(MAGIC) and version.isdigit():
        readable = f"formats {FORMAT_VERSION} and {SHARDED_FORMAT_VERSION}"
        why = f"it has format {int(version)}, and this release reads {readable}"
        raise BackupError("cannot read the backup", why=why, remedy="upgrade coterie")
    remedy = "use a file written by `coterie backup`"
    raise BackupError("invalid backup file", why="it has no backup header", remedy=remedy)


def verify(file: BinaryIO, keys: Collection[bytes] = ()) -> bool:
    """Verify a backup file, and return whether its MAC is valid for one of `keys`.

    Raises `BackupError` unless the file is exactly one intact backup in a known format.
    """
    file.seek(0)
    line = read_header(file)
    digest = blake2b(line, digest_size=HASH_BYTES)
    # Keep the hash state before and after the last chunk, which may be the MAC.
    after_last = digest.copy()
    while True:
        before_last, after_last = after_last, digest.copy()
        length_prefix = file.read(LENGTH.size)
        digest.update(length_prefix)
        if len(length_prefix) < LENGTH.size:
            raise damaged("the file is truncated")
        (remaining,) = LENGTH.unpack(length_prefix)
        if not remaining:
            break
        while remaining:
            block = file.read(min(remaining, BLOCK_BYTES))
            if not block:
                raise damaged("the file is truncated")
            digest.update(block)
            remaining -= len(block)
    end = file.read(HASH_BYTES + 1)
    if len(end) < HASH_BYTES:
        raise damaged("the file is truncated")
    if end != digest.digest():
        raise damaged("checksum mismatch")
    for key in keys:
        expected = before_last.copy()
        expected.update(_mac_chunk(before_last.digest(), key))
        if compare_digest(expected.digest(), after_last.digest()):
            return True
    return False


def read_chunks(file: BinaryIO, *, snapshots: bool = False) -> Iterator[bytes]:
    """Yield the store's chunks, or the snapshots, of a file that has passed `verify`."""
    for is_snapshot, size in _seek_chunks(file):
        if is_snapshot == snapshots:
            yield file.read(size)


def read_writer_table(file: BinaryIO) -> WriterTable:
    """Return the dots that the snapshots in `file` omit from their causal contexts."""
    table = WriterTable()
    has_passed_store = False
    for is_snapshot, size in _seek_chunks(file):
        has_passed_store |= is_snapshot
        if has_passed_store and not is_snapshot:
            load_table_chunk(file.read(size), table)
    return table


def _seek_chunks(file: BinaryIO) -> Iterator[tuple[bool, int]]:
    """Seek to each chunk in turn, and yield whether it is a snapshot, and its size."""
    file.seek(len(HEADER))
    while size := LENGTH.unpack(file.read(LENGTH.size))[0]:
        start = file.tell()
        is_snapshot = file.read(len(SNAPSHOT_TAG)) == SNAPSHOT_TAG
        file.seek(start)
        yield is_snapshot, size
        file.seek(start + size)


def damaged(why: str) -> BackupError:
    """Return the error for a damaged backup file."""
    return BackupError("the backup is damaged", why=why, remedy="use another backup")
