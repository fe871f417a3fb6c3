"""Direct bindings to libsodium. This is the only module that uses PyNaCl's private interface.

The public wrappers in `nacl.bindings` take about 3 µs for a small datagram, and libsodium accounts
for only a quarter of that time. The rest goes to checking lengths and formatting error messages in
advance. The cost matters for every datagram, and for every record when an encrypted data directory
is loaded.

These are C functions, so nothing checks their arguments. The caller must pass keys and nonces of
the right length, and an output buffer that is large enough. Each function returns 0 on success.

`tests/gossip/wire/test_sodium.py` fails if a release of PyNaCl changes this interface.
"""

from nacl._sodium import ffi, lib  # type: ignore[import-not-found]

__all__ = ["aead_decrypt", "aead_encrypt", "ffi", "secretbox_decrypt", "secretbox_encrypt"]

aead_encrypt = lib.crypto_aead_xchacha20poly1305_ietf_encrypt
"""XChaCha20-Poly1305: `(out, NULL, plaintext, size, associated, size, NULL, nonce, key)`."""

aead_decrypt = lib.crypto_aead_xchacha20poly1305_ietf_decrypt
"""XChaCha20-Poly1305: `(out, NULL, NULL, ciphertext, size, associated, size, nonce, key)`."""

secretbox_encrypt = lib.crypto_secretbox_easy
"""XSalsa20-Poly1305: `(out, plaintext, size, nonce, key)`."""

secretbox_decrypt = lib.crypto_secretbox_open_easy
"""XSalsa20-Poly1305: `(out, ciphertext, size, nonce, key)`."""
