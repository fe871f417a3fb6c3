"""Logs membership events. Scripts wait for these lines, so their format is stable."""

import logging

from coterie.gossip import MemberEvent, MemberFailed, MemberJoined, MemberLeft, MemberRecovered
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

MEMBER_EVENTS = {
    "MemberJoined": log_event("member.joined", "member", "address"),
    "MemberSuspected": log_event("member.suspected", "member", "address"),
    "MemberRecovered": log_event("member.recovered", "member", "address"),
    "MemberFailed": log_event("member.failed", "member", "address"),
    "MemberLeft": log_event("member.left", "member", "address"),
    "MemberUpdated": log_event("member.updated", "member", "address"),
}

MAJOR_EVENTS = (MemberJoined, MemberFailed, MemberRecovered, MemberLeft)
"""The events that an embedded node logs. An agent logs all events."""


def log_member_event(event: MemberEvent) -> None:
    """Log `event`, which must not be a `NameConflict`."""
    kind = type(event).__name__
    member = event.member
    log.info(f"{kind}: %s at %s", member.name, member.address, extra=MEMBER_EVENTS[kind])
