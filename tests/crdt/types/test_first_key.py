"""An iterator is a snapshot, although its first keys cost no copy of the others."""

from unittest import mock

import pytest

from coterie.crdt import LWWMap, ORMap, ORSet
from coterie.crdt.core.key_index import DeferredCopy, KeyIndex

KEYS = [f"{number:04}" for number in range(3000)]

KINDS = [
    (LWWMap, lambda value, key: value.put(key, 1), LWWMap.delete),
    (ORSet, ORSet.add, ORSet.discard),
    (ORMap, lambda value, key: value.counter(key).increment(), ORMap.delete),
]


@pytest.mark.parametrize(("kind", "add", "remove"), KINDS)
def test_first_key_copies_no_range_and_later_changes_do_not_show(kind, add, remove):
    value = kind("a")
    for key in KEYS:
        add(value, key)
    with (
        mock.patch.object(KeyIndex, "list_range", side_effect=AssertionError),
        mock.patch.object(DeferredCopy, "keys", side_effect=AssertionError),
    ):
        for key in KEYS[:3]:
            assert next(iter(value)) == key
            remove(value, key)
    keys = iter(value)
    remove(value, KEYS[2000])
    add(value, "2000 and a half")
    assert len(value) == len(KEYS) - 3
    assert list(keys) == KEYS[3:]


def test_reversed_map_is_a_snapshot_too():
    entries = LWWMap("a")
    entries.update(dict.fromkeys(KEYS))
    with mock.patch.object(DeferredCopy, "keys", side_effect=AssertionError):
        assert next(reversed(entries)) == KEYS[-1]
    keys = reversed(entries)
    entries.clear()
    assert len(entries) == 0
    assert list(keys) == KEYS[::-1]
