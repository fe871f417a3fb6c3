"""Passes the current keyring to new processes of a local group.

After a key rotation, a new process may still be configured with a removed secret. Each running
process therefore keeps its keyring in the runtime directories. The file is encrypted under each
valid or recently removed secret, so it is useless without one of them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

import msgpack
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from coterie.gossip import Address
from coterie.node.configuration.user_files import read_bytes
from coterie.node.local_group.runtime_dirs import network_namespace


class SharedKeyring:
    """The keyring file of the process that listens at `address`."""

    def __init__(self, directories: Callable[[], list[Path]], address: Address) -> None:
        self._directories = directories
        self._name = _file_name(address)

    def publish(self, keyring: bytes, secrets: Iterable[bytes]) -> None:
        """Make `keyring` available to processes that have one of `secrets`."""
        content = msgpack.packb([bytes(_box(secret).encrypt(keyring)) for secret in secrets])
        for directory in self._directories():
            temporary = directory / f"{self._name}.new"
            with suppress(OSError):
                temporary.touch(0o600)
                temporary.write_bytes(content)
                os.replace(temporary, directory / self._name)

    def remove(self) -> None:
        """Delete the file, which a killed process with the same address may also have left."""
        for directory in self._directories():
            with suppress(OSError):
                (directory / self._name).unlink()

    def read(self, others: Iterable[Address], secret: bytes) -> Iterator[bytes]:
        """Yield the keyrings that the processes at `others` have published for `secret`."""
        names = map(_file_name, others)
        for path in [directory / name for name in names for directory in self._directories()]:
            with suppress(OSError, ValueError, TypeError, msgpack.UnpackException):
                for encrypted in msgpack.unpackb(read_bytes(path)):
                    with suppress(CryptoError):
                        yield _box(secret).decrypt(encrypted)


def _file_name(address: Address) -> str:
    # The host part of a process's address can change while it runs.
    return f"keyring-{address.port}-{network_namespace()}"


def _box(secret: bytes) -> SecretBox:
    return SecretBox(blake2b(key=secret, digest_size=32, person=b"coterie sibling").digest())
