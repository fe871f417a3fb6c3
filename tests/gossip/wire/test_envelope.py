"""Datagrams in the join form can be neither read nor forged without the secret."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.wire.envelope import MAX_DATAGRAM, MAX_PLAIN, OVERHEAD, Dropped, Sealer


def sealer(secret: bytes = b"secret", seed: int = 1) -> Sealer:
    return Sealer(secret, Random(seed).randbytes)


def drop_reason(opener: Sealer, datagram: bytes) -> str:
    with pytest.raises(Dropped) as dropped:
        opener.open(datagram)
    return dropped.value.reason


@given(st.binary(min_size=1, max_size=MAX_PLAIN))
def test_plaintext_round_trips_with_the_same_secret(plain: bytes) -> None:
    assert sealer(seed=2).open(sealer(seed=1).seal(plain)) == plain


def test_largest_plaintext_fills_the_datagram() -> None:
    assert len(sealer().seal(bytes(MAX_PLAIN))) == MAX_DATAGRAM == MAX_PLAIN + OVERHEAD


def test_wrong_secret_fails_to_decrypt() -> None:
    datagram = sealer(b"secret").seal(b"plain")
    for other in (b"Secret", b"", b"secret\0", bytes(64)):
        assert drop_reason(sealer(other), datagram) == "unopened"


def test_same_plaintext_encrypts_differently_each_time() -> None:
    one, again = sealer(seed=1), sealer(seed=2)
    assert len({sealer.seal(b"plain") for sealer in (one, one, again, again)}) == 4


def test_ciphertext_does_not_contain_the_plaintext() -> None:
    assert b"plain text" not in sealer().seal(b"plain text")


@given(st.binary(max_size=MAX_DATAGRAM + 10))
def test_random_bytes_are_dropped(noise: bytes) -> None:
    assert drop_reason(sealer(), noise) in {"size", "version", "unopened"}


@given(st.integers(0, OVERHEAD + 9), st.integers(1, 255))
def test_any_modified_byte_is_detected(offset: int, change: int) -> None:
    datagram = bytearray(sealer().seal(b"0123456789"))
    datagram[offset] ^= change
    assert drop_reason(sealer(), bytes(datagram)) == ("version" if offset == 0 else "unopened")


@given(st.integers(0, OVERHEAD + 9))
def test_truncated_datagram_is_dropped(length: int) -> None:
    datagram = sealer().seal(b"0123456789")[:length]
    assert drop_reason(sealer(), datagram) == ("size" if length <= OVERHEAD else "unopened")


def test_size_limits_are_enforced_exactly() -> None:
    assert drop_reason(sealer(), b"") == "size"
    assert drop_reason(sealer(), b"\x01" * OVERHEAD) == "size"
    assert drop_reason(sealer(), b"\x02" * (OVERHEAD + 1)) == "unopened"
    assert drop_reason(sealer(), b"\x02" * MAX_DATAGRAM) == "unopened"
    assert drop_reason(sealer(), b"\x01" * (MAX_DATAGRAM + 1)) == "size"
    with pytest.raises(ValueError, match=f"{MAX_PLAIN + 1} bytes do not fit"):
        sealer().seal(bytes(MAX_PLAIN + 1))


def test_golden_bytes() -> None:
    """Pin the format: version, nonce, ciphertext and tag."""
    datagram = "02000102030405060708090a0b0c0d0e0f1011121314151617"
    datagram += "8ebab2e1ea4303f44fb44c3e30f5c60ebfc085c58587f7"
    assert sealer().open(bytes.fromhex(datagram)) == b"coterie"
