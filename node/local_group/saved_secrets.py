"""Keeps the generated secret of a local group in its data directory, where it survives a reboot.

The file also keeps the secrets that have lost to an older one, because they authenticate the
backups that were taken meanwhile.

    header    the ID of the disk key or 0 for plaintext, and the size of the records
    records   the creation time and the text of each secret, encrypted like a row of the database
    padding   zeros, up to `FILE_BYTES`

The file fills one disk sector, and is overwritten in place. Renaming a new file over it would leave
the plaintext in a free block when a disk key is added, and would fail on a full disk.
"""

import os
import sqlite3
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from coterie.gossip.wire.envelope import NONCE_BYTES
from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.configuration.key_derivation import as_key
from coterie.node.configuration.user_files import read_bytes
from coterie.node.local_group.slots import (
    STARTUP_LOCK_TIMEOUT_SECONDS,
    LockDirectory,
    Secret,
    is_held,
)
from coterie.node.storage.encryption import MIN_CIPHERTEXT_BYTES, DiskKey, find_key
from coterie.node.storage.foreign_files import is_foreign

SECRETS_FILE = "secrets"
FALLBACK_FILE = "coterie-secrets"
"""The name of the file if `SECRETS_FILE` is a file of the user."""

FILE_BYTES = 512
HEADER = struct.Struct(">IH")
RECORD = struct.Struct(">q44s")

MAX_FORMER_SECRETS = 7
"""The file has room for the oldest secret, and for this many of the newest."""


def has_saved_secrets(path: Path) -> bool:
    """Return whether `path` is a file in this module's format, under any disk key."""
    content = _read(path)
    if len(content) != FILE_BYTES:
        return False
    key_id, size = HEADER.unpack_from(content)
    overhead = NONCE_BYTES + MIN_CIPHERTEXT_BYTES if key_id else 0
    padding = content[HEADER.size + size :]
    return size > overhead and (size - overhead) % RECORD.size == 0 and set(padding) == {0}


def _read(path: Path) -> bytes:
    with suppress(OSError):
        # Opening a pipe would block the node.
        if path.is_file():
            return read_bytes(path, FILE_BYTES)
    return b""


def _choose_file(directory: Path) -> Path:
    """Return the file in `directory` that has the secrets, or that should receive them."""
    usual = directory / SECRETS_FILE
    fallback = directory / FALLBACK_FILE
    is_free = not os.path.lexists(usual)
    with suppress(OSError):
        # An empty file is the user's, unless another process has locked it in order to fill it.
        is_free = is_free or (not is_foreign(usual) and is_held(usual))
    if has_saved_secrets(usual) or (is_free and not has_saved_secrets(fallback)):
        return usual
    return fallback


@uninterrupted
class SavedSecrets:
    """The file with the generated secrets in the data directory `directory`."""

    def __init__(self, directory: Path, disk_secrets: Sequence[bytes]) -> None:
        self.path = _choose_file(directory)
        self._directory = LockDirectory(directory)
        self._keys = list(map(DiskKey, disk_secrets))
        self._key_id = self._keys[0].id if self._keys else 0
        self._content = b""
        self.secrets: list[Secret] = []
        """The secrets that this process has read or added, oldest first."""
        self.error: OSError | None = None
        """Why the last `update` could not save the secrets."""

    @property
    def exists(self) -> bool:
        return has_saved_secrets(self.path)

    @property
    def needs_update(self) -> bool:
        """Whether the last `update` has failed, or another process has changed the file since."""
        return self.error is not None or _read(_choose_file(self.path.parent)) != self._content

    def add(self, *secrets: Secret) -> None:
        """Add `secrets`. Call this inside `update`."""
        known: dict[bytes, Secret] = {}
        for secret in sorted((*self.secrets, *secrets)):
            known.setdefault(secret.text, secret)
        self.secrets = list(known.values())
        del self.secrets[1:-MAX_FORMER_SECRETS]

    @asynccontextmanager
    async def update(self, *, is_starting: bool) -> AsyncIterator[None]:
        """Lock and read the file, and save the secrets after the block. A failure sets `error`.

        Only a starting process, whose disk keys have been checked against the databases, may
        re-encrypt the file or replace a file that it cannot decrypt. A running process may have
        outdated keys, and would undo a rotation.
        """
        self.error = None
        self.path = _choose_file(self.path.parent)
        try:
            try:
                # Containers that share only the data directory have separate startup locks.
                deadline = trio.current_time() + STARTUP_LOCK_TIMEOUT_SECONDS
                if not await self._directory.wait_for_lock(self.path.name, deadline):
                    raise TimeoutError("another process has locked the file")
                if is_foreign(self.path) and not self.exists:
                    raise FileExistsError("the file belongs to another program")
            except OSError as error:
                self.error = error
            self._content = _read(self.path)
            key_id, saved = self._decode()
            self.add(*saved or ())
            yield
            is_outdated = saved != self.secrets or (is_starting and key_id != self._key_id)
            if is_outdated and self.error is None and (is_starting or saved is not None):
                self._save()
        finally:
            self._directory.release()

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
            self._directory.write(self.path.name, content)
            self._directory.sync(self.path.name)
            self._content = content
        except OSError as error:
            self.error = error
