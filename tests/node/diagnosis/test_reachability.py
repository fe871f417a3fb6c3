"""Tests for reachability responses and how they are combined."""

from typing import Any

import trio

from coterie.crdt.core.values import normalise, pack
from coterie.gossip import QueryAnswered
from coterie.gossip.wire.user_messages import MAX_PAYLOAD
from coterie.node.diagnosis.reachability import gather_reachability, unreached_payload
from coterie.node.messaging import Answers

MANY_UNREACHED = {f"{'a long name' * 5}-{number:04}": number % 2 == 0 for number in range(500)}


def gather(answers: dict[str, Any], silent: tuple[str, ...] = ()) -> dict[str, Any]:
    """Combine `answers` on a member that cannot reach bob."""
    query = Answers()
    for name, payload in answers.items():
        query._add_response(QueryAnswered(1, name, payload))
    query.close(silent)
    return trio.run(gather_reachability, "me", {"bob": True}, query)


def test_response_fits_a_datagram_and_counts_omitted_members() -> None:
    for unreached in ({}, {"sue": False}, MANY_UNREACHED, {"é" * 32: True}):
        answer = unreached_payload(unreached)
        assert len(pack(normalise(answer))) <= MAX_PAYLOAD
        assert len(answer) - 1 + answer[-1] == len(unreached)
    assert len(unreached_payload(MANY_UNREACHED)) > 10


def test_responses_are_combined_without_duplicating_the_local_rows() -> None:
    content = gather(
        {"me": unreached_payload({"bob": True}), "sue": unreached_payload({"bob": False})}, ("joe",)
    )
    assert content == {
        "unreached": [
            {"from": "me", "to": "bob", "others": True},
            {"from": "sue", "to": "bob", "others": False},
        ],
        "more": {},
        "silent": ["joe"],
    }


def test_truncated_response_reports_the_number_omitted() -> None:
    content = gather({"sue": unreached_payload(MANY_UNREACHED)})
    assert content["more"]["sue"] == 500 - len(
        [r for r in content["unreached"] if r["from"] == "sue"]
    )


def test_malformed_responses_are_ignored() -> None:
    for payload in (None, 7, [], [7, "x", [1, 2], ["bob"], {}], [-1], [True], {"a": 1}):
        assert gather({"sue": payload})["unreached"] == [
            {"from": "me", "to": "bob", "others": True}
        ]
        assert gather({"sue": payload})["more"] == {}
