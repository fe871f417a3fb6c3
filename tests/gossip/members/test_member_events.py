"""Tests for the mapping from state changes to membership events."""

import pytest

from coterie.gossip import MemberFailed, MemberLeft, MemberRecovered, MemberSuspected
from coterie.gossip.member import State
from coterie.gossip.members.member_events import event_type_for
from tests.gossip.virtual_network import claim


@pytest.mark.parametrize("state", State)
def test_incarnation_change_emits_no_event(state):
    known = claim("b", state=state, incarnation=1)
    assert event_type_for(known, claim("b", state=state, incarnation=2)) is None


@pytest.mark.parametrize(
    ("before", "after", "event"),
    [
        (State.ALIVE, State.SUSPECT, MemberSuspected),
        (State.SUSPECT, State.FAILED, MemberFailed),
        (State.FAILED, State.SUSPECT, MemberSuspected),
        (State.FAILED, State.ALIVE, MemberRecovered),
        (State.FAILED, State.LEFT, MemberLeft),
        (State.LEFT, State.FAILED, None),
    ],
)
def test_state_change_emits_the_matching_event(before, after, event):
    assert event_type_for(claim("b", state=before), claim("b", state=after, incarnation=1)) is event
