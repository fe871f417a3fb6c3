"""Explains why a member was suspected, and reports which members cannot reach each other."""

from collections.abc import Mapping
from typing import Any

from coterie.gossip import Case
from coterie.node.configuration.durations import NS
from coterie.node.messaging import Answers

REACHABILITY_TOPIC = "coterie.reach"
"""The topic of the query that asks each member for the members that it cannot reach."""

MAX_NAMES_BYTES = 700
"""The space for member names in a response, which must fit into one datagram."""

ROW_OVERHEAD_BYTES = 4


def suspicion_to_json(suspicion: Case, now: int) -> dict[str, Any]:
    """Convert a suspicion record to JSON. Times are in seconds before `now`."""
    return {
        "incarnation": suspicion.incarnation,
        "began_ago": (now - suspicion.began) / NS,
        "ended_ago": None if suspicion.ended is None else (now - suspicion.ended) / NS,
        "outcome": suspicion.outcome,
        "accusers": [{"name": name, "refused": refused} for name, refused in suspicion.accusers],
        "verdict": suspicion.verdict or None,
        "rtt": suspicion.rtt,
        "health": suspicion.health,
        # The same record as a sentence, for people.
        "words": _describe_suspicion(suspicion, now),
    }


def _describe_suspicion(suspicion: Case, now: int) -> str:
    age = (now - suspicion.began) / NS
    subject = f"{suspicion.name} (incarnation {suspicion.incarnation})"
    accusers = ", ".join(
        f"{name} (refused by its host)" if refused else name for name, refused in suspicion.accusers
    )
    if suspicion.ended is None:
        outcome = "it is still suspected"
    else:
        duration = (suspicion.ended - suspicion.began) / NS
        source = f" according to {suspicion.verdict}" if suspicion.verdict else ""
        outcome = f"{duration:.2f} s later it was {suspicion.outcome}{source}"
    rtt = "RTT unknown" if suspicion.rtt is None else f"RTT {suspicion.rtt * 1000:.1f} ms"
    return (
        f"{age:.1f} s ago {subject} was suspected, accused by {accusers}; {outcome}; {rtt}, this"
        f" agent's local health was {suspicion.health or 'good'}"
    )


def unreached_payload(unreached: Mapping[str, bool]) -> list[Any]:
    """Return the response to a `REACHABILITY_TOPIC` query.

    `unreached` maps each member that direct probes do not reach to whether indirect probes do. The
    response has as many of these pairs as fit, followed by the number of pairs omitted.
    """
    rows: list[Any] = []
    remaining_bytes = MAX_NAMES_BYTES
    for name, is_reached_indirectly in unreached.items():
        remaining_bytes -= len(name.encode()) + ROW_OVERHEAD_BYTES
        if remaining_bytes < 0:
            break
        rows.append([name, is_reached_indirectly])
    return [*rows, len(unreached) - len(rows)]


async def gather_reachability(
    local_name: str, unreached: Mapping[str, bool], answers: Answers
) -> dict[str, Any]:
    """Combine this member's `unreached` with the others' `answers`. See `Node.reachability`."""
    links = [(local_name, *row) for row in unreached.items()]
    omitted: dict[str, int] = {}
    async for answer in answers:
        if answer.responder == local_name or not isinstance(answer.payload, list):
            continue
        for row in answer.payload:
            match row:
                case [str(target), is_reached_indirectly]:
                    links.append((answer.responder, target, bool(is_reached_indirectly)))
        match answer.payload:
            case [*_, count] if type(count) is int and count > 0:
                omitted[answer.responder] = count
    return {
        "unreached": [
            {"from": source, "to": target, "others": is_reached_indirectly}
            for source, target, is_reached_indirectly in sorted(links)
        ],
        "more": omitted,
        "silent": sorted(answers.silent),
    }
