"""Size limits for joining, becoming ready and leaving."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.inbound.inbox import MAX_PREVIOUS_NAMES
from coterie.gossip.lifecycle.admission_requests import MAX_CACHED_CONTEXTS
from coterie.gossip.lifecycle.auto_naming import MAX_CONFLICTS
from coterie.gossip.member import MAX_MEMBERS
from coterie.gossip.members.reconnect import MAX_PENDING_JOINS
from coterie.sim.invariants.bounds.scale import Scale, Size


def sizes(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Yield the size and limit of each collection."""
    yield from _joins(peer, scale)
    yield from _readiness(peer, scale)
    yield from _expected_members(peer, scale)
    yield from _graceful_leave(peer, scale)
    yield from _absences(peer, scale)


def _joins(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the addresses through which a member joins.

    They include the seeds and the saved addresses of members, which differ behind a NAT, so each
    member can have two. An address is vacated when its member is gone.
    """
    seed_watch = peer.components.seed_watch
    reconnect = peer.components.reconnect
    yield "vacated join addresses", len(seed_watch._vacated_at), 2 * scale.members
    yield "newly vacated join addresses", len(seed_watch._newly_vacated), 2 * scale.members
    yield "addresses to join", len(reconnect._join_addresses), 2 * scale.members
    yield "addresses that responded", len(reconnect._responders), 2 * scale.members
    yield "awaited addresses", len(reconnect._join_deadlines), 2 * scale.members
    yield "hosts that cannot decrypt", len(reconnect._decrypt_failure_hosts), 2 * scale.members
    yield "addresses of other clusters", len(reconnect._shared_port_addresses), 2 * scale.members
    yield "pending join requests", len(reconnect._pending_joins), MAX_PENDING_JOINS
    yield "join request nonces", len(reconnect._nonces), MAX_PENDING_JOINS


def _readiness(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the readiness check.

    A starting member asks the others to admit it, and waits for the updates in their causal
    contexts. It keeps one request and one answer per member.
    """
    check = peer.components.readiness_check
    requests = check._requests
    yield "admissions received", len(requests._admitted), scale.members
    yield "members admitted early", len(check.responder._admitted_early), scale.members
    yield "admission requests", len(requests._requested), scale.members
    yield "relays for admission requests", len(requests._probe_relays), scale.members
    yield "admission rejections", len(requests._rejections), scale.members
    yield "awaited contexts", len(requests._contexts), MAX_CACHED_CONTEXTS
    yield "announcements", len(check._announced._announcements), MAX_MEMBERS


def _expected_members(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the records of which members should exist, and under which names.

    They have one entry per member or data directory. Name conflicts can recur, so their records
    have a cap.
    """
    quorum = peer.components.quorum
    yield "expected members", len(quorum._known) + len(quorum._remembered), scale.members
    yield "unresponsive expected members", len(quorum._unresponsive_since), scale.members
    yield "detected clones", len(peer.components.clone_detector._candidates), MAX_CONFLICTS
    yield "lists of missing members", len(peer.components.missing_members._fetched), MAX_MEMBERS
    yield "unresponsive local processes", len(peer.local_sources.unresponsive), MAX_MEMBERS
    yield "expected subdirectories", len(peer.placement.expected_directories), MAX_MEMBERS
    yield "previous names", len(peer.components.inbox._previous_name_hashes), MAX_PREVIOUS_NAMES


def _graceful_leave(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure a graceful leave.

    The leaving member hands off its data, and asks for a successor to inherit its counters. It
    tracks each recipient once. A member that exits with unique data is recorded as one loss.
    """
    succession = peer.components.succession
    leave = peer.components.leave
    yield "declining successors", len(succession._declined), scale.members
    yield "known leavers", len(leave._handoff._leavers), scale.members
    yield "polled handoff recipients", len(leave._handoff._polled_at), scale.members
    yield "contexts of handoff recipients", len(leave._handoff._confirmed), scale.members
    yield "losses to publish", len(peer.losses._unpublished), scale.members
    yield "losses to log", len(peer.losses._unlogged), scale.members
    yield "accepted successions", len(succession._accepted), scale.members
    yield "leave acks", len(leave._notices._acknowledged), scale.members
    yield "commit requests of a handoff", len(peer.components.handoff._committing), MAX_MEMBERS


def _absences(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the records of absent members.

    Members publish one record in the store per absent data directory or failed member.
    """
    failure_notices = peer.components.failure_notices
    absences = peer.components.absences
    yield "failure notices to publish", len(failure_notices.unpublished), scale.members
    yield "members with a directory", len(absences._running), scale.members
    yield "absences to publish", len(absences.unpublished), len(absences._known)
    yield "failure notices", len(failure_notices._names), scale.keys
    yield "absent directories", len(absences._known), MAX_MEMBERS
