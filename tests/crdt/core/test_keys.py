"""Tests for the order-preserving key encoding, both standalone and as a path component."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError
from coterie.crdt.core.keys import (
    MAX_KEY_BYTES,
    after_prefix,
    decode_key,
    encode_component,
    encode_key,
    shortest_separator,
    split,
)

text = st.text(st.sampled_from("a\0\x01ü\uffff\U0001f600"), max_size=4)
blobs = st.lists(st.sampled_from([b"\0", b"\x01", b"\xff", b"a"]), max_size=4).map(b"".join)
keys = st.one_of(text, blobs, st.text(max_size=8), st.binary(max_size=8))


@given(keys, keys)
def test_encoding_preserves_key_order(one: str | bytes, two: str | bytes) -> None:
    def order(key: str | bytes) -> tuple[bool, Any]:
        return isinstance(key, bytes), [*map(ord, key)] if isinstance(key, str) else key

    assert (encode_key(one) < encode_key(two)) is (order(one) < order(two))
    assert (encode_key(one) == encode_key(two)) is (one == two and type(one) is type(two))
    closed = (
        encode_component(encode_key(one)) + b"\x07",
        encode_component(encode_key(two)) + b"\x07",
    )
    assert (closed[0] < closed[1]) is (order(one) < order(two))


@given(keys)
def test_keys_round_trip(key: str | bytes) -> None:
    assert decode_key(encode_key(key)) == key


@given(blobs, blobs.map(lambda rest: b"\x07" + rest))
def test_path_components_round_trip(component: bytes, rest: bytes) -> None:
    closed = encode_component(component)
    assert split(closed + rest) == (component, len(closed))
    assert split(rest + closed, len(rest)) == (component, len(rest + closed))


@given(text, text.filter(bool))
def test_no_component_is_a_prefix_of_another(one: str, more: str) -> None:
    """Keep the keys under `a` and under `a\\0` in separate sections."""
    assert not encode_component(encode_key(one + more)).startswith(
        encode_component(encode_key(one))
    )


@given(blobs, blobs)
def test_after_prefix_bounds_exactly_the_keys_with_the_prefix(prefix: bytes, key: bytes) -> None:
    stop = after_prefix(prefix)
    assert key.startswith(prefix) is (prefix <= key and (stop is None or key < stop))


@given(st.binary(max_size=12))
def test_arbitrary_key_bytes_decode_or_raise_crdt_error(data: bytes) -> None:
    try:
        key = decode_key(data)
    except CrdtError:
        return
    assert encode_key(key) == data


@given(st.binary(max_size=12))
def test_arbitrary_path_bytes_split_or_raise_crdt_error(data: bytes) -> None:
    try:
        component, end = split(data)
    except CrdtError:
        return
    assert encode_component(component) == data[:end]


def test_key_length_is_limited() -> None:
    for longest in ("x" * (MAX_KEY_BYTES - 1), b"x" * (MAX_KEY_BYTES - 1)):
        assert decode_key(encode_key(longest)) == longest
        with pytest.raises(ValueError, match="longer"):
            encode_key(longest * 2)
    with pytest.raises(CrdtError):
        decode_key(b"\x02" + b"x" * MAX_KEY_BYTES)


@pytest.mark.parametrize("key", [None, 1, True, 1.0, ("a",), ["a"], bytearray(b"a")])
def test_key_must_be_str_or_bytes(key: Any) -> None:
    with pytest.raises(TypeError, match="str or bytes"):
        encode_key(key)


def test_lone_surrogate_raises_value_error() -> None:
    with pytest.raises(ValueError, match="surrogates"):
        encode_key("a\ud800")


@given(blobs, blobs)
def test_separator_between_two_keys_is_minimal(one: bytes, other: bytes) -> None:
    key, later = sorted((one, other))
    if key != later:
        bound = shortest_separator(key, later)
        assert key < bound <= later
        assert not key < bound[:-1], "the separator is not minimal"
