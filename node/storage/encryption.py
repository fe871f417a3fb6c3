"""Seals the records of a disk, so that a stolen one tells nothing but their number and sizes.

    key      a keyed hash of the record's key (16), by which the record is replaced and deleted
    value    nonce (24) | sealed: the length of the key (2) | key | value

Sealed with XSalsa20-Poly1305. Nonces are random, and depend on the record: a copy of the machine
may write something else.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b

# As in `gossip/wire/envelope.py`: a start opens each record, and the wrappers take most of the
# time.
from nacl._sodium import ffi, lib  # type: ignore[import-not-found]

from coterie.gossip.wire.envelope import NONCE_BYTES, TAG_BYTES, drawn_nonce
from coterie.node.key_derivation import KEY_BYTES, cluster_key

PLACE_BYTES = 16
LENGTH_BYTES = 2
LEAST = TAG_BYTES + LENGTH_BYTES

BUFFER_BYTES = 65536
"""The size of most records is below this. Larger ones get a buffer of their own."""

MARK = "sealed"
"""The key of a record that is a text, for which earlier releases refuse the directory: they would
add records that are not sealed."""

_seal = lib.crypto_secretbox_easy
_open = lib.crypto_secretbox_open_easy


class SealedError(sqlite3.DatabaseError):
    """The records are sealed with a key that is not given."""

    def __init__(self, *, is_given: bool) -> None:
        """`is_given` says whether another key is."""
        if is_given:
            why = "it is sealed with another disk key"
            self.remedy = "the former key as one more line of the --disk-key-file"
        else:
            why = "it is sealed, and there is no disk key"
            self.remedy = "--disk-key-file FILE"
        super().__init__(why)


class DiskKey:
    """One key of a disk, for one thread at a time: it has one buffer."""

    def __init__(self, secret: bytes) -> None:
        root = cluster_key(secret, None)
        number = blake2b(root, digest_size=4, person=b"coterie disk id").digest()
        self.number = int.from_bytes(number, "big") >> 1 or 1
        """What the database says of its key: it fits SQLite's `application_id`, which is 0 where
        nothing is sealed."""
        self._key = blake2b(root, digest_size=KEY_BYTES, person=b"coterie disk").digest()
        places = blake2b(root, digest_size=KEY_BYTES, person=b"coterie places").digest()
        self._places = blake2b(key=places, digest_size=PLACE_BYTES)
        self._buffer = ffi.new("unsigned char[]", BUFFER_BYTES)

    def seal(self, records: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
        """The records as they are on the disk; those without a value are to be deleted."""
        rows: dict[bytes, bytes | None] = {}
        for key, value in records.items():
            place = self._places.copy()
            place.update(key)
            if value is None:
                rows[place.digest()] = None
                continue
            plain = len(key).to_bytes(LENGTH_BYTES, "big") + key + value
            nonce = drawn_nonce(os.urandom, self._key, plain, NONCE_BYTES)
            size = len(plain) + TAG_BYTES
            buffer = self._room(size)
            _seal(buffer, plain, len(plain), nonce, self._key)
            rows[place.digest()] = nonce + ffi.buffer(buffer, size)[:]
        return rows

    def open(self, values: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """The records that are sealed in these values."""
        key, buffer, contents = self._key, self._buffer, ffi.buffer(self._buffer)
        for value in values:
            size = len(value) - NONCE_BYTES
            if size > BUFFER_BYTES:
                buffer = self._room(size)
                contents = ffi.buffer(buffer)
            # Of the whole value, libsodium reads the nonce alone.
            if size < LEAST or _open(buffer, value[NONCE_BYTES:], size, value, key):
                raise sqlite3.DatabaseError("a record was changed after it was sealed")
            plain = contents[: size - TAG_BYTES]
            cut = LENGTH_BYTES + (plain[0] << 8 | plain[1])
            yield plain[LENGTH_BYTES:cut], plain[cut:]

    def _room(self, size: int) -> object:
        return self._buffer if size <= BUFFER_BYTES else ffi.new("unsigned char[]", size)


def key_of(number: int, keys: Sequence[DiskKey]) -> DiskKey | None:
    """The key with this number; None for 0. `SealedError` when it is not there."""
    found = next((key for key in keys if key.number == number), None)
    if number and found is None:
        raise SealedError(is_given=bool(keys))
    return found
