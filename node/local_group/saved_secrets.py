"""Keeps the generated secret of a local group in its data directory, where it survives a reboot.

The file also keeps the secrets that have lost to an older one, because they authenticate the
backups that were taken meanwhile.

    header    the ID of the disk key or 0 for plaintext, and the size of the records
    records   the creation time and the text of each secret, encrypted like a row of the database
    padding   zeros, up to `FILE_BYTES`

The file fills one disk sector, and is overwritten in place. Renaming a new file over it would leave
the plaintext in a free block when a disk key is added, and would fail on a full disk.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.configuration.key_derivation import as_key
from coterie.node.configuration.user_files import read_bytes
from coterie.node.local_group.slots import STARTUP_LOCK_TIMEOUT_SECONDS, LockDirectory, Secret
from coterie.node.storage.encryption import DiskKey, find_key

SECRETS_FILE = "secrets"
FILE_BYTES = 512
HEADER = struct.Struct(">IH")
RECORD = struct.Struct(">q44s")

MAX_FORMER_SECRETS = 7
"""The file has room for the oldest secret, and for this many of the newest."""


@uninterrupted
class SavedSecrets:
    """The file with the generated secrets in the data directory `directory`."""

    def __init__(self, directory: Path, disk_secrets: Sequence[bytes]) -> None:
        self.path = directory / SECRETS_FILE
        self._directory = LockDirectory(directory)
        self._keys = [*map(DiskKey, disk_secrets)]
        self._key_id = self._keys[0].id if self._keys else 0
        self._content = b""
        self.secrets: list[Secret] = []
        """The secrets that this process has read or added, oldest first."""
        self.error: OSError | None = None
        """Why the last `update` could not save the secrets."""

    @property
    def exists(self) -> bool:
        return bool(self._read())

    @property
    def needs_update(self) -> bool:
        """Whether the last `update` has failed, or another process has changed the file since."""
        return self.error is not None or self._read() != self._content

    def add(self, *secrets: Secret) -> None:
        """Add `secrets`. Call this inside `update`."""
        known: dict[bytes, Secret] = {}
        for secret in sorted((*self.secrets, *secrets)):
            known.setdefault(secret.text, secret)
        self.secrets = [*known.values()]
        del self.secrets[1:-MAX_FORMER_SECRETS]

    @asynccontextmanager
    async def update(self, *, is_starting: bool) -> AsyncIterator[None]:
        """Lock and read the file, and save the secrets after the block. A failure sets `error`.

        Only a starting process, whose disk keys have been checked against the databases, may
        re-encrypt the file or replace a file that it cannot decrypt. A running process may have
        outdated keys, and would undo a rotation.
        """
        self.error = None
        try:
            try:
                # Containers that share only the data directory have separate startup locks.
                deadline = trio.current_time() + STARTUP_LOCK_TIMEOUT_SECONDS
                if not await self._directory.wait_for_lock(SECRETS_FILE, deadline):
                    raise TimeoutError("another process has locked the file")
            except OSError as error:
                self.error = error
            self._content = self._read()
            key_id, saved = self._decode()
            self.add(*saved or ())
            yield
            is_outdated = saved != self.secrets or (is_starting and key_id != self._key_id)
            if is_outdated and self.error is None and (is_starting or saved is not None):
                self._save()
        finally:
            self._directory.release()

    def _read(self) -> bytes:
        with suppress(OSError):
            return read_bytes(self.path)
        return b""

    def _decode(self) -> tuple[int, list[Secret] | None]:
        """Return the ID of the file's disk key, and the secrets, or None if they are unreadable."""
        key_id, size = HEADER.unpack_from(self._content.ljust(HEADER.size, b"\0"))
        records = self._content[HEADER.size :][:size]
        with suppress(sqlite3.DatabaseError, struct.error):
            if (key := find_key(key_id, self._keys)) is not None:
                ((_, records),) = key.open([records])
            secrets = map(Secret._make, RECORD.iter_unpack(records))
            return key_id, [secret for secret in secrets if as_key(secret.text)]
        return key_id, None

    def _save(self) -> None:
        records = b"".join(RECORD.pack(*secret) for secret in self.secrets)
        if self._keys:
            (records,) = filter(None, self._keys[0].seal({b"": records}).values())
        content = (HEADER.pack(self._key_id, len(records)) + records).ljust(FILE_BYTES, b"\0")
        try:
            self._directory.write(SECRETS_FILE, content)
            self._directory.sync(SECRETS_FILE)
            self._content = content
        except OSError as error:
            self.error = error
