"""Queries that name their members go to these, to nobody else, and may be as large as values."""

import pytest

from coterie.gossip import QueryAnswered, QueryAsked, QueryDone, where
from coterie.gossip.wire.user_messages import MAX_DIRECT_PAYLOAD, Call, Query, Reply
from tests.gossip.conversation import SECOND
from tests.gossip.messaging.test_queries import answer_all, answers, cluster

LARGE = 3_000_000


def test_only_those_that_are_named_get_a_datagram_of_it():
    talk, peers = cluster(6)
    talk.listening = True
    talk.query(peers[0], "q", "what?", where=where(names=["n2", "n4", "nobody"]))
    talk.run(0.01)
    assert answer_all(talk) == ["n2", "n4"]
    talk.run(0.01)
    assert answers(talk, "n0") == {"n2": "n2", "n4": "n4"}
    assert [done.silent for done in talk.effects("n0", QueryDone)] == [()]
    said = [(who, m) for who, m in talk.overheard() if isinstance(m, Call | Reply)]
    assert len(said) == 2 * 2
    assert not [m for _, m in talk.overheard() if isinstance(m, Query)]


def test_a_member_can_ask_itself():
    talk, peers = cluster(2)
    talk.query(peers[0], "q", where=where(names=["n0"]))
    assert answer_all(talk) == ["n0"]
    assert answers(talk, "n0") == {"n0": "n0"}


@pytest.mark.parametrize("loss", [pytest.param(0, marks=pytest.mark.long), 0.2])
def test_large_questions_and_answers_arrive_once(loss):
    talk, peers = cluster(4)
    talk.loss, talk.duplicate, talk.jitter = loss, loss, 0.001
    names = ["n1", "n2"]
    talk.query(peers[0], "q", "?" * LARGE, timeout=60, where=where(names=names))
    talk.run(20)
    asked = [effect for name in names for effect in talk.effects(name, QueryAsked)]
    assert [len(effect.payload) for effect in asked] == [LARGE, LARGE]
    answer_all(talk, "!" * LARGE)
    talk.run(20)
    assert {name: len(text) for name, text in answers(talk, "n0").items()} == dict.fromkeys(
        names, LARGE
    )
    for peer in peers:
        assert not peer._calls._sent
        assert not peer._calls._taken_bytes
        assert not [parcel for parcel in peer._chunks._kept.values() if parcel.lasts]


def test_a_question_that_is_cancelled_or_over_is_sent_no_more():
    talk, peers = cluster(3)
    talk.blocked = lambda *_: True
    first = talk.query(peers[0], "q", "?" * LARGE, timeout=60, where=where(names=["n1"]))
    talk.query(peers[0], "q", timeout=0.1, where=where(names=["n1", "n2"]))
    peers[0].cancel_query(first)
    talk.run(0.2)
    assert not peers[0]._calls._sent
    assert [done.silent for done in talk.effects("n0", QueryDone)] == [("n1", "n2")]


def test_what_is_larger_is_refused_before_anything_is_sent():
    talk, peers = cluster(2)
    with pytest.raises(ValueError, match="larger than 16777216 bytes"):
        peers[0].query("q", b"x" * MAX_DIRECT_PAYLOAD, SECOND, 0, where=where(names=["n1"]))
    talk.query(peers[0], "q", where=where(names=["n1"]))
    talk.run(0.01)
    (asked,) = talk.effects("n1", QueryAsked)
    with pytest.raises(ValueError, match="larger than 16777216 bytes"):
        peers[1].answer(asked.id, b"x" * MAX_DIRECT_PAYLOAD, talk.now)
    assert talk.effects("n0", QueryAnswered) == []
    assert answer_all(talk) == ["n1"]


def test_members_of_the_first_releases_are_asked_as_before():
    talk, peers = cluster(2)
    friend = talk.friend(peers[0])
    friend.heard(Query)
    talk.query(peers[0], "q", where=where(names=["n1", friend.name]))
    talk.run(0.05)
    assert {message.topic for message in friend.heard(Query)} == {"q"}
    assert answer_all(talk) == ["n1"]
    with pytest.raises(ValueError, match="a payload has at most 67584 bytes"):
        talk.query(peers[0], "q", "x" * 70_000, where=where(names=[friend.name]))
