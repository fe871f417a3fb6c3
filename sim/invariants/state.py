"""Checks that need only the current state of the nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from coterie.crdt import Store
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Violation, invariant_of

EXPECTED_DROP_REASONS = (
    "refusal unknown",
    "stale",
    "own name",
    "unpaired",
    "repeated",
    "not introduced",
)
"""The drop reasons that occur even when no datagram is corrupted.

* "refusal unknown": a host returns an ICMP error for every datagram to an exited process, but only
  the errors for probes are recognized.
* "stale": a pull arrived after a newer pull from the same member.
* "own name": a member that was behind a NAT tried to join at its own previous address.
* "unpaired": the datagram was meant for a previous process.
* "repeated": the network duplicated the datagram.
* "not introduced": the network lost the datagram that introduced the session.
"""


MayDiffer = Callable[[Store, Store, int], bool]
"""Returns whether the guarantees allow every difference between two stores at a given time."""


def check_current_state(
    hosts: Sequence[Host], now: int, report: Report, may_differ: MayDiffer, *, intact: bool
) -> Iterator[Violation]:
    """Yield the violations in the current state of the nodes.

    `intact` means that the network has never corrupted a datagram.
    """
    peers = [(host, host.peer) for host in hosts if host.running and host.peer is not None]
    # A member without a configured name may change its name while datagrams are in flight.
    allowed = (*EXPECTED_DROP_REASONS, *["not for us"] * any(host.hostname for host in hosts))
    for host, peer in peers:
        report.checked("sound", "self-alive", *["clean"] * intact)
        for name, detail in (
            *_check_consistency(peer),
            *_check_drops(peer, allowed, intact=intact),
        ):
            yield Violation(invariant_of(name), host.name, now, detail)
    for name, host, detail in (
        *_check_digests(peers, may_differ, now),
        *_check_incarnations(peers),
    ):
        yield Violation(invariant_of(name), host.name, now, detail)


def _check_consistency(peer: Peer) -> Iterator[tuple[str, str]]:
    try:
        peer.check()
    except AssertionError as error:
        yield "sound", str(error).partition("\n")[0] or "an assertion without a message"


def _check_drops(peer: Peer, allowed: Sequence[str], *, intact: bool) -> Iterator[tuple[str, str]]:
    dropped = {
        reason: count
        for reason, count in peer.statistics().dropped.items()
        if count and reason not in allowed
    }
    if intact and dropped:
        yield "clean", f"dropped {dropped}"


def _check_digests(
    peers: Sequence[tuple[Host, Peer]], may_differ: MayDiffer, now: int
) -> Iterator[tuple[str, Host, str]]:
    """Yield the nodes that have equal causal contexts but different digests."""
    first: dict[tuple[object, ...], tuple[Host, str]] = {}
    for host, peer in peers:
        digest = peer.digest()
        other, expected = first.setdefault(tuple(peer.context().spans()), (host, digest))
        if digest != expected and not may_differ(peer.store, other.process.store, now):
            yield "equal-state", host, f"digest {digest}, but {expected} at {other.name}"


def _check_incarnations(peers: Sequence[tuple[Host, Peer]]) -> Iterator[tuple[str, Host, str]]:
    """Yield the nodes that do not consider themselves alive, or that list a higher incarnation for
    a member than the member has itself.
    """
    views = [(host, peer.members()) for host, peer in peers]
    own = {
        # The ID alone is not unique, because a cloned disk gives two members the same ID.
        (member.name, member.id): member
        for host, members in views
        for member in members
        # Incarnations start over with each boot, and a table may still show the previous boot.
        if member.name == host.member and host.boots == 1
    }
    for host, members in views:
        for member in members:
            itself = own.get((member.name, member.id), member)
            if member.name == host.member and member.state != "alive":
                yield "self-alive", host, f"the member considers itself {member.state}"
            if member.incarnation > itself.incarnation:
                detail = (
                    f"{member.name} is listed with incarnation {member.incarnation}, "
                    f"but has only reached {itself.incarnation}"
                )
                yield "own-word", host, detail
