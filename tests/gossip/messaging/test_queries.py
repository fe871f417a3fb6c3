"""Tests for query filters, and for the reliable delivery of responses."""

from typing import Any

import pytest

from coterie.gossip import (
    QueryAnswered,
    QueryAsked,
    QueryDone,
    QueryId,
    TooManyEvents,
    Where,
    where,
)
from coterie.gossip.messaging.queries import MAX_INCOMING_QUERIES, MAX_OPEN_QUERIES
from coterie.gossip.wire.messages import Claims
from coterie.gossip.wire.user_messages import (
    MAX_LARGE_PAYLOAD,
    MAX_PAYLOAD,
    Broadcast,
    Query,
    QueryResponse,
    QueryResponseAck,
)
from tests.gossip.messaging.clusters import answer_all, answers, cluster
from tests.gossip.virtual_network import SECOND, WALL, address_of, peer_with_puppet, resigned

NIL = b"\xc0"


def test_query_completes_when_every_member_has_responded() -> None:
    net, peers = cluster(6)
    number = net.query(peers[1], "load", {"since": 5}, timeout=10)
    net.run(0.02)
    asked = net.effects("n4", QueryAsked)
    assert [(a.topic, a.payload, a.timeout) for a in asked] == [("load", {"since": 5}, 10 * SECOND)]
    assert answer_all(net) == sorted(net.peers)
    net.run(0.02)
    assert answers(net, "n1") == {name: name for name in net.peers}
    assert net.effects("n1", QueryDone) == [QueryDone(number, ())]
    net.run(20)
    assert net.effects("n1", QueryDone) == [QueryDone(number, ())]


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ({"names": ["n2", "n3"]}, ["n2", "n3"]),
        ({"tags": {"role": "web"}}, ["n0", "n3"]),
        ({"patterns": {"role": "web*"}}, ["n0", "n2", "n3", "n5"]),
        ({"tags": {"role": "web"}, "names": ["n2", "n3"]}, ["n3"]),
        ({"patterns": {"role": "?b"}}, ["n1", "n4"]),
        ({"patterns": {"zone": "*"}}, []),
    ],
)
def test_query_is_delivered_only_to_selected_members(
    selector: dict[str, Any], expected: list[str]
) -> None:
    net, peers = cluster(6)
    net.query(peers[0], "q", where=where(**selector), timeout=1)
    net.run(0.02)
    assert answer_all(net) == expected
    net.run(0.02)
    assert sorted(answers(net, "n0")) == expected
    assert net.effects("n0", QueryDone)[0].silent == ()


def test_timed_out_query_lists_the_unresponsive_members() -> None:
    net, peers = cluster(4)
    number = net.query(peers[0], "q", timeout=0.5)
    net.run(0.02)
    for who, asked in [(w, e) for _, w, e in net.user_effects if isinstance(e, QueryAsked)][:3]:
        net.answer(net.peers[who], asked, 1)
    net.run(0.4)
    assert net.effects("n0", QueryDone) == []
    net.run(0.2)
    (done,) = net.effects("n0", QueryDone)
    assert done.query == number
    assert len(done.silent) == 1
    # The query has expired.
    assert answer_all(net) == []
    net.run(1)
    assert len(answers(net, "n0")) == 3
    assert net.peers[done.silent[0]].statistics().users["late answers"] == 1


def test_declined_query_completes_without_a_response() -> None:
    net, peers = cluster(3)
    number = net.query(peers[0], "q", timeout=10)
    net.run(0.02)
    for _, who, effect in list(net.user_effects):
        if isinstance(effect, QueryAsked):
            net.peers[who].decline(effect.id, net.now)
            net.perform_effects(net.peers[who])
    net.run(0.02)
    assert net.effects("n0", QueryDone) == [QueryDone(number, ())]
    assert answers(net, "n0") == {}


def test_query_stops_waiting_for_a_member_that_fails() -> None:
    net, peers = cluster(4)
    net.query(peers[0], "q", timeout=300)
    net.run(0.02)
    net.kill("n3")
    net.user_effects = [effect for effect in net.user_effects if effect[1] != "n3"]
    answer_all(net)
    net.run(1)
    assert net.effects("n0", QueryDone) == []
    net.until(lambda: net.effects("n0", QueryDone) != [], 20)


@pytest.mark.slow
@pytest.mark.parametrize("relays", [0, 3])
def test_responses_arrive_exactly_once_despite_loss_and_duplication(relays: int) -> None:
    net, peers = cluster(8)
    net.loss, net.duplicate, net.jitter = 0.25, 0.25, 0.01
    for _ in range(5):
        net.query(peers[0], "q", timeout=20, relays=relays)
        # If all rumors are lost, only the periodic repair delivers the query.
        net.until(lambda: all(net.effects(name, QueryAsked) for name in net.peers), 15)
        answer_all(net)
        net.run(5)
        assert sorted(answers(net, "n0")) == sorted(net.peers)
        net.user_effects.clear()
    assert all(not peer.components.messaging.queries._unacked for peer in peers)
    assert peers[0].statistics().users["known answers"] > 0


def test_response_is_relayed_around_a_one_way_link_failure() -> None:
    net, peers = cluster(5)
    net.blocked = lambda a, b: (a, b) == (address_of("n3"), address_of("n0"))
    net.query(peers[0], "q", timeout=2, relays=1)
    net.run(0.02)
    answer_all(net)
    net.run(0.02)
    assert "n3" in answers(net, "n0")
    net.user_effects.clear()
    net.query(peers[0], "q", timeout=2)
    net.run(0.02)
    answer_all(net)
    net.run(0.2)
    assert "n3" in answers(net, "n0"), "a retransmission must always use a relay"
    assert not peers[3].components.messaging.queries._unacked


def test_response_retransmissions_are_bounded() -> None:
    net, peers = cluster(3)
    net.query(peers[0], "q", timeout=100)
    net.run(0.02)
    net.blocked = lambda _, to: to == address_of("n0")
    net.capturing = True
    answer_all(net)
    net.run(90)
    sent = [
        m
        for who, m in net.captured_messages()
        if isinstance(m, QueryResponse) and who == m.responder
    ]
    assert len(sent) <= 2 * (6 + 5)
    assert peers[1].statistics().users["unacknowledged answers"] == 1


# Validation and limits.


def test_response_is_accepted_once_from_a_member_for_an_open_query() -> None:
    net, peer, friend = peer_with_puppet()
    epoch = peer.components.membership.me.epoch
    # A query that selects only by name would be sent as an RPC.
    friend.sends(peer, Claims((resigned(friend.claim, incarnation=1, tags=(("role", "db"),)),)))
    net.query(peer, "q", timeout=1, where=where(tags={"role": "db"}))
    friend.sends(peer, QueryResponse("n0", epoch, 7, friend.name, NIL))
    friend.sends(peer, QueryResponse("n0", epoch + 1, 1, friend.name, NIL))
    friend.sends(peer, QueryResponse("n0", epoch, 1, "nobody", NIL))
    net.puppet("stranger").sends(peer, QueryResponse("n0", epoch, 1, friend.name, NIL))
    friend.sends(peer, QueryResponse("n0", epoch, 1, friend.name, b"\xc1"))
    assert net.effects("n0", QueryAnswered) == []
    friend.sends(peer, QueryResponse("n0", epoch, 1, friend.name, b"\x05"))
    friend.sends(peer, QueryResponse("n0", epoch, 1, friend.name, b"\x06"))
    assert net.effects("n0", QueryAnswered) == [QueryAnswered(1, friend.name, 5)]
    counts = peer.statistics().users
    assert (counts["stray answers"], counts["late answers"], counts["malformed"]) == (2, 2, 1)


def test_relay_forwards_a_response_or_ack_only_from_its_author() -> None:
    net, peer, friend = peer_with_puppet()
    other = net.friend(peer, "other")
    answer = QueryResponse("other", WALL, 1, friend.name, NIL)
    friend.sends(peer, answer)
    net.run(0.01)
    assert other.take_received(QueryResponse) == [answer]
    other.sends(peer, answer)
    friend.sends(peer, answer._replace(epoch=WALL - 1), answer._replace(requester="nobody"))
    net.run(0.01)
    assert other.take_received(QueryResponse) == []
    ack = QueryResponseAck("other", WALL, 1, friend.name)
    other.sends(peer, ack)
    net.run(0.01)
    assert friend.take_received(QueryResponseAck) == [ack]
    friend.sends(peer, ack)
    net.run(0.01)
    assert friend.take_received(QueryResponseAck) == []


def test_open_and_incoming_queries_are_bounded() -> None:
    net, peer, friend = peer_with_puppet()
    for round_ in range(2):
        for _ in range(MAX_OPEN_QUERIES // 2):
            net.query(peer, "q", timeout=60)
        net.run(0.3)
        assert len(peer.components.messaging.queries._open) == MAX_OPEN_QUERIES // 2 * (round_ + 1)
    with pytest.raises(TooManyEvents, match="64 queries are open"):
        net.query(peer, "q")
    peer.cancel_query(1)
    net.query(peer, "q")
    for sequence in range(1, MAX_INCOMING_QUERIES + 9):
        friend.sends(peer, Query(friend.name, WALL, sequence, "q", NIL, 9, 0, Where()))
    assert len(peer.components.messaging.queries._incoming) == MAX_INCOMING_QUERIES
    peer.check()


def test_invalid_query_arguments_are_rejected() -> None:
    _, peer, _ = peer_with_puppet()
    many = {"names": ["n0"] * 17}
    for options in (many, {"names": [""]}, {"tags": {"a": "b" * 256}}, {"tags": {"a": 1}}):
        with pytest.raises(ValueError, match="filter"):
            where(**options)
    with pytest.raises(ValueError, match="relays must be an integer from 0 to 4"):
        peer.query("q", 1, SECOND, 0, relays=5)
    for timeout in (0, 999_999, 4000 * SECOND):
        with pytest.raises(ValueError, match="query timeout must be between"):
            peer.query("q", 1, timeout, 0)
    with pytest.raises(ValueError, match="at most 67584 bytes"):
        peer.query("q", "x" * MAX_LARGE_PAYLOAD, SECOND, 0)
    with pytest.raises(ValueError, match="at most 800 bytes"):
        peer.answer(QueryId("n0", 1, 1), b"x" * MAX_PAYLOAD, 0)
    assert peer.effects() == []


def test_queries_and_broadcasts_share_one_sequence() -> None:
    net, peer, friend = peer_with_puppet()
    query = Query(friend.name, WALL, 2, "q", NIL, 1000, 0, Where())
    friend.sends(peer, Broadcast(friend.name, WALL, 3, "t", NIL), query)
    assert net.user_effects == []
    friend.sends(peer, Broadcast(friend.name, WALL, 1, "t", NIL))
    kinds = [type(effect).__name__ for _, _, effect in net.user_effects]
    assert kinds in (["UserEvent", "QueryAsked", "UserEvent"], [])
    assert kinds
