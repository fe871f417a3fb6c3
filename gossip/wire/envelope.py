"""Sealed bytes, and the first bytes of a datagram.

    call           0x02 | nonce (24) | sealed with the key of a secret
    pair           0x03 | nonce (24) | sealed with the key of two members
    introduction   0x83 | nonce (24) | the sender's public key, sealed with the key of a secret (48)
                                     | sealed with the key of the two members

Sealed with XChaCha20-Poly1305, with the first byte as associated data. A datagram that does not
open is dropped before anything is parsed or allocated for it. What the keys and nonces are made of
is in `gossip/encryption/sessions.py`; members of release 0.2.0 seal everything like a call.

A member may answer a call that it cannot read with a *notice*: a zero byte, the nonce, and the
versions that the member speaks. It is shorter than any datagram, so it amplifies nothing. It is not
sealed, for the caller has another secret; but only a host that received the call can quote its
nonce.

Without a secret the key is a public constant; the node refuses that on any address but loopback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b

# What nacl.bindings wraps: its wrappers take 3 us for a small datagram, of which libsodium takes a
# quarter. They check lengths, which are fixed or checked here, and format the texts of six errors.
from nacl._sodium import ffi, lib  # type: ignore[import-not-found]

# Fixed by the format.
CALL = b"\x02"
PAIR = b"\x03"
INTRODUCTION = b"\x83"
VERSIONS = frozenset(bytes([version]) for version in range(1, 16)) - {PAIR}
"""The first byte of calls of other versions, earlier and later, and of this one."""

NOTICE = b"\x00"
NONCE_BYTES = 24
TAG_BYTES = 16
KEY_BYTES = 32
SALT_BYTES = 16
HEAD_BYTES = len(CALL) + NONCE_BYTES
OVERHEAD = HEAD_BYTES + TAG_BYTES
NOTICE_BYTES = len(NOTICE) + NONCE_BYTES + 2

# What passes tunnels and overlays without being cut up.
MAX_DATAGRAM = 1200
MAX_PLAIN = MAX_DATAGRAM - OVERHEAD


class Dropped(Exception):  # noqa: N818  # it is a verdict, not a fault of ours
    """A datagram, or the rest of it, is ignored; `reason` is its name in the statistics.

    None of its messages was applied when it did not open, did not decode, or came too often. When a
    payload or a reassembled frame is dropped later, the messages before it have been applied.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


UNOPENED = ("size", "version", "unopened")
"""The reasons for which a datagram is dropped that another member may have sealed for us."""

_seal = lib.crypto_aead_xchacha20poly1305_ietf_encrypt
_open = lib.crypto_aead_xchacha20poly1305_ietf_decrypt
_NULL = ffi.NULL


def call_key(secret: bytes) -> bytes:
    """The key for what is said under a secret alone."""
    return blake2b(secret, digest_size=KEY_BYTES, person=b"coterie datagram").digest()


class Cipher:
    """Seals and opens bytes, for one thread: it has one buffer."""

    def __init__(self) -> None:
        self._result = ffi.new("unsigned char[]", MAX_DATAGRAM)
        self._bytes = ffi.buffer(self._result)

    def seal(self, plain: bytes, form: bytes, nonce: bytes, key: bytes) -> bytes:
        """The sealed bytes; `ValueError` when they are too long for a datagram."""
        size = len(plain)
        if size > MAX_PLAIN:  # libsodium would write behind the buffer
            raise ValueError(f"{size} bytes do not fit into a datagram of {MAX_DATAGRAM}")
        _seal(self._result, _NULL, plain, size, form, 1, _NULL, nonce, key)
        sealed: bytes = self._bytes[: size + TAG_BYTES]
        return sealed

    def open(self, sealed: bytes, form: bytes, nonce: bytes, key: bytes) -> bytes | None:
        """The plain bytes; None where they were sealed with another key, or altered."""
        size = len(sealed)
        if _open(self._result, _NULL, _NULL, sealed, size, form, 1, nonce, key):
            return None
        plain: bytes = self._bytes[: size - TAG_BYTES]
        return plain

    def open_call(
        self, datagram: bytes, form: bytes, keys: Callable[[], Iterable[bytes]]
    ) -> tuple[bytes, bytes]:
        """What a datagram of this form says, and with which of the keys it is sealed; `Dropped` for
        any other.
        """
        if not OVERHEAD < len(datagram) <= MAX_DATAGRAM:
            raise Dropped("size")
        if datagram[:1] != form:
            raise Dropped("version")
        nonce, sealed = datagram[1:HEAD_BYTES], datagram[HEAD_BYTES:]
        for key in keys():
            plain = self.open(sealed, form, nonce, key)
            if plain is not None:
                return plain, key
        raise Dropped("unopened")


class Sealer:
    """Seals and opens datagrams under one secret: calls, and those of earlier versions."""

    def __init__(
        self,
        secret: bytes,
        entropy: Callable[[int], bytes],
        version: bytes = CALL,
        mark: Callable[[bytes], bytes] = bytes,
    ) -> None:
        """`mark` may change nonces."""
        self._version, self._mark = version, mark
        self._key = call_key(secret)
        self._entropy = entropy
        self._cipher = Cipher()

    def seal(self, plain: bytes) -> bytes:
        """The datagram that carries `plain`; `ValueError` when it is too long for one."""
        nonce = self._mark(drawn_nonce(self._entropy, self._key, plain, NONCE_BYTES))
        return self._version + nonce + self._cipher.seal(plain, self._version, nonce, self._key)

    def open(self, datagram: bytes) -> bytes:
        """The plain bytes of a member's datagram; `Dropped` for any other."""
        return self._cipher.open_call(datagram, self._version, lambda: [self._key])[0]


def drawn_nonce(entropy: Callable[[int], bytes], key: bytes, plain: bytes, size: int) -> bytes:
    """A nonce, or the end of one, that also depends on the text: two copies of a running machine
    may draw the same random numbers.
    """
    salt = entropy(SALT_BYTES)
    return blake2b(plain, key=key, salt=salt, digest_size=size, person=b"coterie nonce").digest()


def nonce_of(datagram: bytes) -> bytes:
    """The nonce of a sealed datagram, which a notice about it quotes."""
    return datagram[1:HEAD_BYTES]


def encode_notice(datagram: bytes, oldest: int, newest: int) -> bytes:
    """The notice that this datagram cannot be read by a member that speaks these versions."""
    return NOTICE + nonce_of(datagram) + bytes([oldest, newest])


def decode_notice(datagram: bytes) -> tuple[bytes, int, int] | None:
    """The nonce and the versions of a notice; None for any other datagram."""
    if len(datagram) != NOTICE_BYTES or datagram[:1] != NOTICE:
        return None
    return nonce_of(datagram), datagram[-2], datagram[-1]
