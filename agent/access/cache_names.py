"""Keeps the password in a cache's name out of listings.

A Django cache is named after its `LOCATION`. The backends refuse the URL of a Redis server with a
password, but data that was stored up to 0.13.0 can have such a name.
"""

import os
import re
from hashlib import blake2b

from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from coterie.agent.access.private_data import MAP_PREFIXES
from coterie.gossip.caches.entries import TOTALS_SUFFIX

PASSWORD_PARAMETER = re.compile(r"([?&,;]\w*password=)[^&]*", re.IGNORECASE)
URL_CREDENTIALS = re.compile(r"(?<=://).*@", re.DOTALL)
BARE_CREDENTIALS = re.compile(r"(?<= )[^ :]*:.*@", re.DOTALL)
"""Matches the start of ``user:password@host``, which has no scheme."""

_cursor_secret = os.urandom(SecretBox.KEY_SIZE)


def without_credentials(name: str) -> str:
    """Return the name of a cache without any user name and password."""
    location = name.removesuffix(TOTALS_SUFFIX)
    shown = PASSWORD_PARAMETER.sub(r"\1", location)
    shown = BARE_CREDENTIALS.sub("", URL_CREDENTIALS.sub("", shown))
    return shown + name[len(location) :]


def listed_name(name: str) -> str:
    """Return the name of any value as a listing shows it."""
    return without_credentials(name) if name.startswith(MAP_PREFIXES) else name


def encrypt_cursor(key: bytes) -> bytes:
    """Encrypt a store key, which contains a name. Equal keys give equal results in one process."""
    nonce = blake2b(key, key=_cursor_secret, digest_size=SecretBox.NONCE_SIZE).digest()
    return SecretBox(_cursor_secret).encrypt(key, nonce)


def decrypt_cursor(cursor: bytes) -> bytes | None:
    """Return the store key in `cursor`, or None unless this process has encrypted it."""
    try:
        return SecretBox(_cursor_secret).decrypt(cursor)
    except CryptoError:
        return None
