"""Explains why a member was suspected, and reports which members cannot reach each other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.gossip import Case
from coterie.node.configuration.durations import NS
from coterie.node.messaging import Answers

REACHABILITY_TOPIC = "coterie.reach"
"""The topic of the query that asks each member for the members that it cannot reach."""

MAX_NAMES_BYTES = 700
"""The space for member names in a response, which must fit into one datagram."""


def suspicion_to_json(case: Case, now: int) -> dict[str, Any]:
    """Convert a suspicion record to JSON. Times are in seconds before `now`."""
    began, ended = (now - case.began) / NS, None if case.ended is None else (now - case.ended) / NS
    return {
        "incarnation": case.incarnation,
        "began_ago": began,
        "ended_ago": ended,
        "outcome": case.outcome,
        "accusers": [{"name": name, "refused": refused} for name, refused in case.accusers],
        "verdict": case.verdict or None,
        "rtt": case.rtt,
        "health": case.health,
        "words": describe_suspicion(case, now),
    }


def describe_suspicion(case: Case, now: int) -> str:
    """Describe a suspicion record in a single sentence."""
    began = (now - case.began) / NS
    accusers = ", ".join(
        f"{name} (refused by its host)" if refused else name for name, refused in case.accusers
    )
    summary = f"{began:.1f} s ago {case.name} (incarnation {case.incarnation}) was suspected"
    rtt_text = "RTT unknown" if case.rtt is None else f"RTT {case.rtt * 1000:.1f} ms"
    health_text = f"this agent's local health was {case.health or 'good'}"
    if case.ended is None:
        outcome_text = "it is still suspected"
    else:
        duration = (case.ended - case.began) / NS
        by = f" according to {case.verdict}" if case.verdict else ""
        outcome_text = f"{duration:.2f} s later it was {case.outcome}{by}"
    return f"{summary}, accused by {accusers}; {outcome_text}; {rtt_text}, {health_text}"


def unreached_payload(unreached: Mapping[str, bool]) -> list[Any]:
    """Build the response to a `REACHABILITY_TOPIC` query: as many unreachable members as fit,
    followed by the number of members omitted.
    """
    rows: list[Any] = []
    remaining = MAX_NAMES_BYTES
    for name, others in unreached.items():
        remaining -= len(name.encode()) + 4
        if remaining < 0:
            break
        rows.append([name, others])
    return [*rows, len(unreached) - len(rows)]


async def gather_reachability(
    name: str, unreached: Mapping[str, bool], answers: Answers
) -> dict[str, Any]:
    """Combine this member's own `unreached` table with the `answers` to a `REACHABILITY_TOPIC`
    query.

    See `Node.reachability` for the format of the result.
    """
    rows = [(name, target, others) for target, others in unreached.items()]
    omitted: dict[str, int] = {}
    async for answer in answers:
        if answer.responder == name or not isinstance(answer.payload, list):
            continue
        rows += [
            (answer.responder, pair[0], bool(pair[1]))
            for pair in answer.payload
            if isinstance(pair, list) and len(pair) == 2 and isinstance(pair[0], str)
        ]
        if answer.payload and type(answer.payload[-1]) is int and answer.payload[-1] > 0:
            omitted[answer.responder] = answer.payload[-1]
    return {
        "unreached": [{"from": a, "to": b, "others": others} for a, b, others in sorted(rows)],
        "more": omitted,
        "silent": sorted(answers.silent),
    }
