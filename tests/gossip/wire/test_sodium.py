"""Guards the private PyNaCl interface that `gossip/wire/sodium.py` depends on."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from nacl import bindings

from coterie.gossip.wire import sodium
from coterie.gossip.wire.envelope import KEY_BYTES, NONCE_BYTES, TAG_BYTES
from coterie.gossip.wire.sodium import ffi
from tests.architecture import PACKAGES

KEY, NONCE = bytes(range(KEY_BYTES)), bytes(range(NONCE_BYTES))
PLAINTEXT, ASSOCIATED = b"some plaintext", b"\x03"

BYTES, SIZE, SIZE_OUT = "unsigned char *", "unsigned long long", "unsigned long long *"


@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        ("aead_encrypt", [BYTES, SIZE_OUT, BYTES, SIZE, BYTES, SIZE, BYTES, BYTES, BYTES]),
        ("aead_decrypt", [BYTES, SIZE_OUT, BYTES, BYTES, SIZE, BYTES, SIZE, BYTES, BYTES]),
        ("secretbox_encrypt", [BYTES, BYTES, SIZE, BYTES, BYTES]),
        ("secretbox_decrypt", [BYTES, BYTES, SIZE, BYTES, BYTES]),
    ],
)
def test_c_signature_is_unchanged(name: str, parameters: list[str]) -> None:
    signature = ffi.typeof(getattr(sodium, name))
    assert [parameter.cname for parameter in signature.args] == parameters
    assert signature.result.cname == "int"


def test_key_nonce_and_tag_sizes_match_libsodium() -> None:
    """The C functions take no length for these, so a mismatch would overrun a buffer."""
    assert bindings.crypto_aead_xchacha20poly1305_ietf_KEYBYTES == KEY_BYTES
    assert bindings.crypto_aead_xchacha20poly1305_ietf_NPUBBYTES == NONCE_BYTES
    assert bindings.crypto_aead_xchacha20poly1305_ietf_ABYTES == TAG_BYTES
    assert bindings.crypto_secretbox_KEYBYTES == KEY_BYTES
    assert bindings.crypto_secretbox_NONCEBYTES == NONCE_BYTES
    assert bindings.crypto_secretbox_MACBYTES == TAG_BYTES


def output(function: Any, size: int, *arguments: object) -> bytes | None:
    """Call `function` with an output buffer of `size` bytes. Return the buffer, or None."""
    buffer = ffi.new("unsigned char[]", size)
    return None if function(buffer, *arguments) else ffi.buffer(buffer)[:]


def test_aead_matches_the_public_wrapper_and_rejects_tampering() -> None:
    expected = bindings.crypto_aead_xchacha20poly1305_ietf_encrypt(
        PLAINTEXT, ASSOCIATED, NONCE, KEY
    )
    arguments = (ffi.NULL, PLAINTEXT, len(PLAINTEXT), ASSOCIATED, 1, ffi.NULL, NONCE, KEY)
    assert output(sodium.aead_encrypt, len(expected), *arguments) == expected
    for ciphertext, result in ((expected, PLAINTEXT), (expected[::-1], None)):
        arguments = (ffi.NULL, ffi.NULL, ciphertext, len(ciphertext), ASSOCIATED, 1, NONCE, KEY)
        assert output(sodium.aead_decrypt, len(PLAINTEXT), *arguments) == result


def test_secretbox_matches_the_public_wrapper_and_rejects_tampering() -> None:
    expected = bindings.crypto_secretbox(PLAINTEXT, NONCE, KEY)
    arguments = (PLAINTEXT, len(PLAINTEXT), NONCE, KEY)
    assert output(sodium.secretbox_encrypt, len(expected), *arguments) == expected
    for ciphertext, result in ((expected, PLAINTEXT), (expected[::-1], None)):
        arguments = (ciphertext, len(ciphertext), NONCE, KEY)
        assert output(sodium.secretbox_decrypt, len(PLAINTEXT), *arguments) == result


def test_only_one_module_imports_the_private_interface() -> None:
    root = Path(__file__).parents[3]
    private_import = re.compile(r"^\s*(from|import) nacl\b.*\b_sodium\b", re.MULTILINE)
    importers = [
        path.relative_to(root).as_posix()
        for package in PACKAGES
        for path in (root / package).rglob("*.py")
        if private_import.search(path.read_text("utf-8"))
    ]
    assert importers == ["gossip/wire/sodium.py"]
