"""Member names, addresses, tag limits and the order of claims."""

from itertools import product

import pytest

from coterie.gossip import Address
from coterie.gossip.member import (
    MAX_INLINE_TAGS,
    MAX_INLINE_TAGS_BYTES,
    MAX_TAGS,
    MAX_TAGS_BYTES,
    State,
    is_name,
    tags_fit,
    tags_fit_inline,
)
from tests.gossip.virtual_network import claim


@pytest.mark.parametrize("text", ["127.0.0.1:7847", "[::1]:7847", "0.0.0.0:0", "10.0.0.1:65535"])
def test_address_round_trips_through_its_string_form(text: str) -> None:
    assert str(Address.parse(text)) == text


def test_address_is_canonicalized() -> None:
    assert Address.parse("[0:0::1]:1") == Address("::1", 1)


@pytest.mark.parametrize(
    "text",
    [
        *("", "127.0.0.1", "127.0.0.1:", "localhost:1", "::1:7847", "[127.0.0.1]:1", "1.2.3:4"),
        *("1.2.3.4:65536", "1.2.3.4:-1", "1.2.3.4:1.5", "[::1:7847", "::1]:7847"),
    ],
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"address|IPv"):
        Address.parse(text)


def test_claims_are_ordered_by_epoch_then_incarnation_then_state() -> None:
    claims = [
        claim("x", epoch=epoch, incarnation=incarnation, state=state)
        for epoch, incarnation, state in product((1, 2), (0, 1), State)
    ]
    assert [c.order for c in claims] == sorted({c.order for c in claims})


def test_only_alive_and_suspect_count_as_running() -> None:
    assert [state.running for state in State] == [True, True, False, False]


@pytest.mark.parametrize("name", ["a", "web-1", "ünï", "two words", "x" * 64, "é" * 32])
def test_printable_name_is_valid(name: str) -> None:
    assert is_name(name)


@pytest.mark.parametrize(
    "name", ["", " a", "a ", "a\nb", "a\0", "\ud800", "x" * 65, "é" * 33, b"a", None, 7]
)
def test_invalid_name_is_rejected(name: object) -> None:
    assert not is_name(name)


def test_tags_are_limited_in_size_and_number() -> None:
    assert tags_fit((("k", "v" * (MAX_TAGS_BYTES - 1)),))
    assert not tags_fit((("k", "v" * MAX_TAGS_BYTES),))
    assert not tags_fit((("k", "é" * (MAX_TAGS_BYTES // 2)),))
    many = tuple((f"{i:02}", "") for i in range(MAX_TAGS + 1))
    assert tags_fit(many[:-1])
    assert not tags_fit(many)


def test_inline_tags_are_limited_in_size_and_number() -> None:
    assert tags_fit_inline((("k", "v" * (MAX_INLINE_TAGS_BYTES - 1)),))
    assert not tags_fit_inline((("k", "v" * MAX_INLINE_TAGS_BYTES),))
    assert not tags_fit_inline((("k", "é" * (MAX_INLINE_TAGS_BYTES // 2)),))
    many = tuple((f"{i:02}", "") for i in range(MAX_INLINE_TAGS + 1))
    assert tags_fit_inline(many[:-1])
    assert not tags_fit_inline(many)
