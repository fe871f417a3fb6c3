"""Members compare by their fields, and a comparison with a member's own name warns."""

from dataclasses import fields, replace
from unittest import mock

import pytest

from coterie.gossip import Address, Member

MEMBER = Member("a", "00", Address("127.0.0.1", 1), "alive", 0, {"role": "web"}, None)


@pytest.mark.parametrize("field", fields(Member), ids=lambda field: field.name)
def test_equality_and_hash_follow_the_declared_fields(field):
    changed = replace(MEMBER, **{field.name: "changed"})
    assert (changed != MEMBER) is field.compare
    if field.name in ("rtt", "tags"):
        assert hash(changed) == hash(MEMBER)


@pytest.mark.parametrize(
    ("compare", "result"),
    [
        (lambda member, name: member == name, False),
        (lambda member, name: name == member, False),
        (lambda member, name: member != name, True),
        (lambda member, name: name != member, True),
        (lambda member, name: name in (member, 1), False),
        (lambda member, name: member in [name, "c"], False),
    ],
)
def test_comparison_raises_only_for_the_members_own_name(compare, result):
    assert compare(MEMBER, "b") is compare(MEMBER, None) is result
    with pytest.raises(TypeError, match=r"compare its `\.name`"):
        compare(MEMBER, "a")


def test_member_equals_a_matcher():
    assert MEMBER == mock.ANY
