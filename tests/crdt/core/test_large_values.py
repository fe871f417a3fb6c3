"""A value with many items is scanned instead of copied, with the same results and refusals."""

from enum import StrEnum
from unittest import mock

import pytest
from hypothesis import given

from coterie.crdt.core import values
from coterie.crdt.core.values import pack, pack_payload, parse_payload, to_payload, value_of
from tests.crdt import laws

Color = StrEnum("Color", "red")

LOOP = []
LOOP.append(LOOP)


def outcome(value, max_copied_items):
    with mock.patch.object(values, "MAX_COPIED_ITEMS", max_copied_items):
        try:
            payload = to_payload(value)
        except (TypeError, ValueError) as error:
            return type(error), str(error)
    return type(payload), pack_payload(payload), repr(payload)


@given(laws.values)
def test_scan_equals_the_copy(value):
    for container in ([value], {"z": value, "a": (1, {"y": 1, "b": [value]})}):
        assert outcome(container, 0) == outcome(container, 10**9)
        payload = to_payload(container)
        assert repr(parse_payload(pack(value_of(payload)))) == repr(payload)


@pytest.mark.parametrize(
    "make",
    [
        lambda: 2**64,
        lambda: "\ud800",
        lambda: bytearray(1),
        lambda: {1: 2},
        lambda: {b"b": 1, "a": 2},
        lambda: {Color.red: Color.red},
        lambda: frozendict(b=1, a=2),
        lambda: {"b": "x" * 5000, "a": "y" * 5000},
        lambda: [["x" * 2**20] * 2**10] * 2**10,
        lambda: LOOP,
    ],
)
def test_unusual_item_has_the_same_outcome(make):
    assert outcome([make()], 0) == outcome([make()], 10**9)


def test_plain_value_needs_no_call_for_each_item():
    copy = mock.patch.object(
        values._BoundedCopier, "copy", autospec=True, side_effect=values._BoundedCopier.copy
    )
    with copy as calls:
        to_payload({"rows": [{"name": str(n), "id": n} for n in range(5000)]})
    assert calls.call_count < 10
