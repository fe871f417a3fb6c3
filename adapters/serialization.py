"""How the objects of a cache become bytes, and what the bytes that somebody wrote stand for.

To unpickle bytes can run any code, so it has to be known who wrote them. In the maps of members,
only these can write bytes: `coterie.node.pickle_policy` says how the interfaces of an agent are
kept from it. In the caches of an agent, whoever reaches it can. So pickles are signed there, and
without a secret there are none.
"""

from __future__ import annotations

import datetime as dt
import pickle
from collections.abc import Callable, Sequence
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, Final, Protocol

import msgpack

from coterie.node.pickle_policy import is_unpickled

ABSENT: Final = object()
"""Stands for the value of a key that has none."""

SIGNATURE_BYTES = 16


class Objects(Protocol):
    """One way."""

    def pack(self, key: str, value: Any) -> bytes:
        """The bytes for the value of a key."""

    def unpack(self, key: str, held: Any) -> Any:
        """The value that a key has by what is held there, or `ABSENT`."""


class Pickles:
    """Pickles that only members can write. Other data, which anybody may write, stays as it is."""

    def __init__(self, name: str) -> None:
        assert is_unpickled(name, b""), "the interfaces refuse to write pickles under this name"

    def pack(self, _: str, value: Any) -> bytes:
        """The pickle of a value."""
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)

    def unpack(self, _: str, held: Any) -> Any:
        """What is held, unpickled if it is a pickle."""
        return pickle.loads(held) if type(held) is bytes else held  # noqa: S301  # see above


class SignedPickles:
    """Pickles with a signature, which holds for their cache and key alone."""

    def __init__(self, name: str, secrets: Callable[[], Sequence[str | bytes]]) -> None:
        """The first secret signs. Signatures with the others are taken too."""
        self._name = name
        self._secrets = secrets

    def pack(self, key: str, value: Any) -> bytes:
        """The signed pickle of a value."""
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        return self._signature(self._secrets()[0], key, data) + data

    def unpack(self, key: str, held: Any) -> Any:
        """The value, if somebody with a secret wrote it."""
        if type(held) is bytes:
            signature, data = held[:SIGNATURE_BYTES], held[SIGNATURE_BYTES:]
            for secret in self._secrets():
                if compare_digest(signature, self._signature(secret, key, data)):
                    return pickle.loads(data)  # noqa: S301  # it is ours
        return ABSENT

    def _signature(self, secret: str | bytes, key: str, data: bytes) -> bytes:
        whole = secret.encode() if isinstance(secret, str) else secret
        signer = blake2b(digest_size=SIGNATURE_BYTES, key=blake2b(whole).digest(), person=b"cached")
        for part in (self._name.encode(), key.encode("utf-8", "surrogatepass")):
            signer.update(len(part).to_bytes(8, "big") + part)
        signer.update(data)
        return signer.digest()


class PlainData:
    """Data that needs no pickle. A `TypeError` names what does."""

    def pack(self, _: str, value: Any) -> bytes:
        """The bytes of a value."""
        try:
            data: bytes = msgpack.packb(value, default=_extended, strict_types=True)
        except (OverflowError, ValueError, RecursionError) as error:
            raise TypeError(f"without a `secret`, the cache cannot hold this: {error}") from None
        return data

    def unpack(self, _: str, held: Any) -> Any:
        """The value of these bytes."""
        try:
            return msgpack.unpackb(held, strict_map_key=False, ext_hook=_from_extended)
        except (TypeError, ValueError, RecursionError, msgpack.UnpackException):
            return ABSENT


def _extended(value: Any) -> msgpack.ExtType:
    """What msgpack itself does not know."""
    if type(value) in (tuple, set, frozenset):
        number = (tuple, set, frozenset).index(type(value))
        return msgpack.ExtType(number, PlainData().pack("", [*value]))
    if type(value) is dt.datetime and value.tzinfo in (None, dt.UTC):
        return msgpack.ExtType(3, value.isoformat().encode())
    raise TypeError(f"without a `secret`, the cache cannot hold a {type(value).__name__}")


def _from_extended(number: int, data: bytes) -> Any:
    if number == 3:
        return dt.datetime.fromisoformat(data.decode())
    return (tuple, set, frozenset)[number](PlainData().unpack("", data))
