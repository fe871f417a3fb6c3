"""Tests for the encoding of cached values without a secret."""

from coterie.adapters import serialization
from coterie.adapters.serialization import ABSENT, PlainData


def test_value_without_nested_tuples_skips_the_slow_depth_check(monkeypatch):
    checked = []
    monkeypatch.setattr(serialization, "_check_depth", checked.append)
    value = [{"a": (1, [2])}, {3}]
    assert PlainData().unpack("key", PlainData().pack("key", value)) == value
    assert not checked


def test_negative_extension_code_is_a_miss():
    assert PlainData().unpack("key", b"\xd4\xfb\x90") is ABSENT
