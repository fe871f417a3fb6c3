"""Tests for the refusal of a lookup with a key of an unsupported type."""

from datetime import date
from uuid import UUID

import pytest

from coterie.crdt import LWWMap


@pytest.mark.parametrize("key", [UUID(int=1), date(2020, 1, 2)])
def test_lookup_raises_if_the_text_of_the_key_is_stored(key):
    table = LWWMap("a")
    assert key not in table
    table[str(key)] = 1
    with pytest.raises(TypeError, match=r"look up str\(key\)"):
        assert key not in table
