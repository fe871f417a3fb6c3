"""Tests for the copying, canonical encoding and validation of plain values."""

import math
import os
import subprocess
import sys
from collections import OrderedDict
from enum import Enum
from typing import Any, NamedTuple

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError
from coterie.crdt.core.values import (
    DELETED,
    MAX_DEPTH,
    MAX_ELEMENT_BYTES,
    MAX_VALUE_BYTES,
    check_element,
    check_value,
    detached,
    element_to_key,
    key_to_element,
    normalise,
    pack,
    unpack,
)

scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    st.text(max_size=4),
    st.binary(max_size=4),
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=2) | st.binary(max_size=2), inner, max_size=3)
    ),
    max_leaves=8,
)
elements = st.recursive(scalars, lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=8)


class Colour(Enum):
    RED = 1


class Pair(NamedTuple):
    left: int


def nested(levels: int, innermost: Any = 1) -> Any:
    value = innermost
    for _ in range(levels):
        value = [value]
    return value


def shown(value: Any) -> str:
    """Return a form in which 1, 1.0, True and -0.0 are distinct and NaN equals itself."""
    return repr(value)


@given(values)
def test_value_round_trips(value: Any) -> None:
    normal = normalise(value)
    again = normalise(unpack(pack(normal)))
    assert shown(again) == shown(normal)
    assert pack(again) == pack(normal)
    assert shown(detached(normal)) == shown(normal)


@given(st.dictionaries(st.text(max_size=2) | st.binary(max_size=2), scalars), st.randoms())
def test_dict_encoding_ignores_insertion_order(value: dict[Any, Any], random: Any) -> None:
    items = list(value.items())
    random.shuffle(items)
    assert pack(normalise(dict(items))) == pack(normalise(value))


def test_values_are_copied_in_and_out() -> None:
    mine: dict[str, Any] = {"a": [1, {"b": [2]}]}
    stored = normalise(mine)
    mine["a"][1]["b"].append(3)
    returned = detached(stored)
    returned["a"][1]["b"].append(4)
    assert stored == {"a": [1, {"b": [2]}]}


def test_tuples_become_lists() -> None:
    assert normalise((1, (2, [3]))) == [1, [2, [3]]]


@pytest.mark.parametrize(
    "value",
    [object(), {1}, Colour.RED, Pair(1), OrderedDict(), bytearray(b"x"), {1: 2}, {("a",): 1}, 1j],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.parametrize("wrap", [lambda v: v, lambda v: [v], lambda v: {"k": (v,)}])
def test_unsupported_type_raises_type_error(value: Any, wrap: Any) -> None:
    with pytest.raises(TypeError):
        normalise(wrap(value))


@pytest.mark.parametrize("value", [2**64, -(2**63) - 1, "\ud800", nested(MAX_DEPTH + 1)])
@pytest.mark.parametrize("wrap", [lambda v: v, lambda v: [v], lambda v: {"k": (v,)}])
def test_unrepresentable_value_raises_value_error(value: Any, wrap: Any) -> None:
    with pytest.raises(ValueError, match=r"serialized|surrogates"):
        normalise(wrap(value))
    with pytest.raises(ValueError, match="surrogates"):
        normalise({"\ud800": 1})


@pytest.mark.parametrize("edge", [-(2**63), 2**64 - 1, 2**63, -1, math.inf, -0.0, 5e-324])
def test_boundary_numbers_round_trip(edge: Any) -> None:
    assert shown(unpack(pack(normalise(edge)))) == shown(edge)


def test_nesting_is_limited_to_64_levels() -> None:
    assert unpack(pack(normalise(nested(MAX_DEPTH)))) == nested(MAX_DEPTH)
    assert normalise(nested(MAX_DEPTH - 1, {"k": 1})) == nested(MAX_DEPTH - 1, {"k": 1})
    for deeper in (nested(MAX_DEPTH + 1), nested(MAX_DEPTH, {})):
        with pytest.raises(ValueError, match="deeper than 64"):
            normalise(deeper)
    cyclic: list[Any] = []
    cyclic.append(cyclic)
    with pytest.raises(ValueError, match="deeper"):
        normalise(cyclic)
    with pytest.raises(ValueError, match="deeper"):
        element_to_key(cyclic)


def test_shared_container_counts_for_each_reference() -> None:
    part = nested(10, b"x" * (MAX_VALUE_BYTES // 4))
    assert normalise([part, {"k": part}, 1]) == [part, {"k": part}, 1]
    with pytest.raises(ValueError, match="larger"):
        normalise([part, part, part, part])
    normalise([part, nested(MAX_DEPTH - 11, part)])
    with pytest.raises(ValueError, match="deeper"):
        normalise([part, nested(MAX_DEPTH - 10, part)])


def test_value_size_is_limited() -> None:
    for value in ("x" * MAX_VALUE_BYTES, b"x" * MAX_VALUE_BYTES, [b"x" * (MAX_VALUE_BYTES - 6)]):
        normalise(value)
    for value in (
        "x" * (MAX_VALUE_BYTES + 1),
        "ü" * (MAX_VALUE_BYTES // 2 + 1),
        [b"x" * MAX_VALUE_BYTES],
    ):
        with pytest.raises(ValueError, match="larger"):
            normalise(value)


@given(elements)
def test_element_round_trips(element: Any) -> None:
    assert shown(key_to_element(element_to_key(element))) == shown(element)


@given(elements, elements)
def test_elements_are_compared_by_type_and_value(one: Any, two: Any) -> None:
    assert (element_to_key(one) == element_to_key(two)) is (shown(one) == shown(two))


def test_elements_equal_in_python_have_distinct_keys() -> None:
    assert len({element_to_key(e) for e in (1, 1.0, True, 0, 0.0, -0.0, False, "1", b"1")}) == 9
    assert element_to_key([1, [2]]) == element_to_key((1, (2,)))
    assert element_to_key(math.nan) == element_to_key(math.nan)


@pytest.mark.parametrize("element", [{}, [{}], (1, ({"a": 1},)), {1}, object()])
def test_unsupported_element_raises_type_error(element: Any) -> None:
    with pytest.raises(TypeError):
        element_to_key(element)


def test_element_size_is_limited() -> None:
    element_to_key(b"x" * (MAX_ELEMENT_BYTES - 3))
    with pytest.raises(ValueError, match="larger"):
        element_to_key(b"x" * (MAX_ELEMENT_BYTES - 2))


@given(st.binary(max_size=40))
def test_arbitrary_element_bytes_are_canonical_or_raise_crdt_error(data: bytes) -> None:
    try:
        check_element(data)
    except CrdtError:
        return
    assert element_to_key(key_to_element(data)) == data


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\xcd\x00\x01",  # 1, not in its shortest form
        b"\xca\x3f\x80\x00\x00",  # 1.0 in single precision
        b"\xd9\x01a",  # "a", with a longer header
        b"\x01\x01",  # two values
        b"\x80",  # a dict
        b"\xa1\xff",  # invalid UTF-8
        b"\xa3\xed\xa0\x80",  # a surrogate
        b"\xd6\xff\x00\x00\x00\x00",  # a msgpack timestamp
        b"\xd7\xff" + b"\xff" * 8,
        b"\xc7\x03\xff\x00\x00\x00",
        b"\xd4\x05\x00",  # an extension
        b"\xdd\xff\xff\xff\xff",  # a list of four billion items
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\x91" * 65 + b"\x01",
        b"\x91" * 1000 + b"\x01",
        b"\x91" * 5000 + b"\x01",
        b"\xc4" + bytes([200]) + b"x",
    ],
)
def test_non_canonical_element_is_rejected(data: bytes) -> None:
    with pytest.raises(CrdtError):
        check_element(data)


@given(elements)
def test_encoded_element_passes_validation(element: Any) -> None:
    check_element(element_to_key(element))


def test_deleted_sentinel_is_not_a_valid_value_or_element() -> None:
    """Maps need to encode `DELETED`, but applications must not be able to store it at any depth."""
    assert unpack(pack(DELETED)) is DELETED
    for value in (DELETED, [DELETED], {"k": [DELETED]}):
        with pytest.raises(TypeError):
            normalise(value)
        with pytest.raises(CrdtError):
            check_value(unpack(pack(value)))
        with pytest.raises(CrdtError):
            check_element(pack(value))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_unpack_or_raise_crdt_error(data: bytes) -> None:
    try:
        unpack(data)
    except CrdtError:
        pass
    else:
        msgpack.unpackb(data)


def test_non_string_dict_key_is_malformed() -> None:
    with pytest.raises(CrdtError):
        unpack(b"\x81\x01\x01")


@pytest.mark.parametrize("pure_python", ["", "1"])
def test_pack_small_can_be_interrupted(pure_python) -> None:
    """A nested call stands for another thread that packs a value in the meantime."""
    program = """
from coterie.crdt.core.values import pack, pack_small
class Interrupted(list):
    def __iter__(self):
        assert pack_small("other") == pack("other")
        return super().__iter__()
    def __len__(self):
        assert pack_small("other") == pack("other")
        return super().__len__()
assert pack_small([1, Interrupted([2])]) == pack([1, [2]])
"""
    environment = {**os.environ, "MSGPACK_PUREPYTHON": pure_python}
    subprocess.run([sys.executable, "-P", "-c", program], env=environment, check=True)


def test_keys_count_toward_the_size_before_a_value_is_copied():
    shared = {"k" * 2**20: None}
    with pytest.raises(ValueError, match="must not be larger"):
        normalise([shared] * 100_000)
