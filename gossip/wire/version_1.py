"""Recognizes datagrams in version 1 of the protocol (release 0.1).

A datagram in version 1 normally means that its sender is too old to join. However, release 0.4
sends some join requests in version 1 too, to warn any members of 0.1. It marks these requests by
ending the nonce with a hash of the rest of the nonce.
"""

from __future__ import annotations

from hashlib import blake2b

from .envelope import nonce_of

VERSION_1_FORM = b"\x01"
MARKER_BYTES = 8


def is_upgrade_warning(datagram: bytes) -> bool:
    """Return whether release 0.4 has sent `datagram` as a warning for members of release 0.1."""
    nonce = nonce_of(datagram)
    prefix, marker = nonce[:-MARKER_BYTES], nonce[-MARKER_BYTES:]
    expected = blake2b(prefix, digest_size=MARKER_BYTES, person=b"coterie notice").digest()
    return datagram[:1] == VERSION_1_FORM and marker == expected
