"""Sealed datagrams: without the secret none is read or made."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.wire.envelope import MAX_DATAGRAM, MAX_PLAIN, OVERHEAD, Dropped, Sealer


def sealer(secret: bytes = b"secret", seed: int = 1) -> Sealer:
    return Sealer(secret, Random(seed).randbytes)


def verdict(opener: Sealer, datagram: bytes) -> str:
    with pytest.raises(Dropped) as dropped:
        opener.open(datagram)
    return dropped.value.reason


@given(st.binary(min_size=1, max_size=MAX_PLAIN))
def test_whoever_has_the_secret_opens_what_was_sealed(plain: bytes) -> None:
    assert sealer(seed=2).open(sealer(seed=1).seal(plain)) == plain


def test_the_largest_plain_text_makes_the_largest_datagram() -> None:
    assert len(sealer().seal(bytes(MAX_PLAIN))) == MAX_DATAGRAM == MAX_PLAIN + OVERHEAD


def test_another_secret_opens_nothing() -> None:
    datagram = sealer(b"secret").seal(b"plain")
    for other in (b"Secret", b"", b"secret\0", bytes(64)):
        assert verdict(sealer(other), datagram) == "unopened"


def test_the_same_plain_text_never_looks_the_same() -> None:
    one, again = sealer(seed=1), sealer(seed=2)
    assert len({sealer.seal(b"plain") for sealer in (one, one, again, again)}) == 4


def test_the_plain_text_does_not_show() -> None:
    assert b"plain text" not in sealer().seal(b"plain text")


@given(st.binary(max_size=MAX_DATAGRAM + 10))
def test_any_bytes_are_dropped(noise: bytes) -> None:
    assert verdict(sealer(), noise) in {"size", "version", "unopened"}


@given(st.integers(0, OVERHEAD + 9), st.integers(1, 255))
def test_every_single_byte_counts(place: int, change: int) -> None:
    datagram = bytearray(sealer().seal(b"0123456789"))
    datagram[place] ^= change
    assert verdict(sealer(), bytes(datagram)) == ("version" if place == 0 else "unopened")


@given(st.integers(0, OVERHEAD + 9))
def test_a_truncated_datagram_is_dropped(length: int) -> None:
    datagram = sealer().seal(b"0123456789")[:length]
    assert verdict(sealer(), datagram) == ("size" if length <= OVERHEAD else "unopened")


def test_sizes_at_the_bounds() -> None:
    assert verdict(sealer(), b"") == "size"
    assert verdict(sealer(), b"\x01" * OVERHEAD) == "size"
    assert verdict(sealer(), b"\x02" * (OVERHEAD + 1)) == "unopened"
    assert verdict(sealer(), b"\x02" * MAX_DATAGRAM) == "unopened"
    assert verdict(sealer(), b"\x01" * (MAX_DATAGRAM + 1)) == "size"
    with pytest.raises(ValueError, match=f"{MAX_PLAIN + 1} bytes do not fit"):
        sealer().seal(bytes(MAX_PLAIN + 1))


def test_golden_bytes() -> None:
    """The format is pinned: version, nonce, ciphertext and tag."""
    datagram = "02000102030405060708090a0b0c0d0e0f1011121314151617"
    datagram += "8ebab2e1ea4303f44fb44c3e30f5c60ebfc085c58587f7"
    assert sealer().open(bytes.fromhex(datagram)) == b"coterie"
