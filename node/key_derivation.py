"""The key of a cluster, made from its secret and its name.

`coterie keygen` prints 32 random bytes in base64, which are used as they are. Any other text may be
a passphrase, and one recorded datagram is enough to try passphrases on. So it is stretched first,
which costs each try a tenth of a second and 32 MiB. The name of the cluster is part of the key:
members of other clusters cannot read each other, whatever their addresses and secrets are.
"""

from __future__ import annotations

import base64
import binascii
import os
from functools import lru_cache
from hashlib import blake2b

from nacl.pwhash import argon2id

KEY_BYTES = 32

STRETCH_OPERATIONS = 2
STRETCH_MEMORY = 32 * 1024 * 1024
"""The cost of one try: each start of a node pays it once, also on a small machine."""


def new_secret() -> str:
    """A random secret, as text: what `coterie keygen` prints."""
    return base64.b64encode(os.urandom(KEY_BYTES)).decode()


def as_key(secret: bytes) -> bytes | None:
    """The random bytes that `coterie keygen` printed; None for any other secret."""
    try:
        key = base64.b64decode(secret, validate=True)
    except (binascii.Error, ValueError):
        return None
    return key if len(key) == KEY_BYTES else None


@lru_cache(16)
def cluster_key(secret: bytes, cluster: str | None) -> bytes:
    """The key under which the members of a cluster talk; empty for neither secret nor name."""
    secret = secret.strip()
    if not secret and cluster is None:
        return b""
    named = b"" if cluster is None else b"cluster " + cluster.encode()
    salt = blake2b(named, digest_size=argon2id.SALTBYTES, person=b"coterie salt").digest()
    key = as_key(secret) if secret else b""
    if key is None:
        key = argon2id.kdf(KEY_BYTES, secret, salt, STRETCH_OPERATIONS, STRETCH_MEMORY)
    if cluster is None:
        return key
    return blake2b(named, key=key, digest_size=KEY_BYTES, person=b"coterie cluster").digest()
