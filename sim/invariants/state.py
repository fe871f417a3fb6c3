"""Checks that need only the present state of the nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from coterie.crdt import Store
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Broken, Report, invariant_of

ALLOWED = ("refusal unknown", "stale", "own name", "unpaired", "repeated", "not introduced")


MayDiffer = Callable[[Store, Store, int], bool]
"""Tells whether the guarantees allow every difference between two stores, at a given time."""


def examined(
    hosts: Sequence[Host], now: int, report: Report, may_differ: MayDiffer, *, intact: bool
) -> Iterator[Broken]:
    """The violations in the present state of the nodes; `intact`: no datagram was ever
    corrupted.
    """
    peers = [(host, host.peer) for host in hosts if host.running and host.peer is not None]
    # A member without a configured name may change its name while datagrams are in flight.
    allowed = (*ALLOWED, *["not for us"] * any(host.hostname for host in hosts))
    for host, peer in peers:
        report.checked("sound", "self-alive", *["clean"] * intact)
        for name, detail in (*_unsound(peer), *_unclean(peer, allowed, intact=intact)):
            yield Broken(invariant_of(name), host.name, now, detail)
    for name, host, detail in (*_unequal(peers, may_differ, now), *_invented(peers)):
        yield Broken(invariant_of(name), host.name, now, detail)


def _unsound(peer: Peer) -> Iterator[tuple[str, str]]:
    try:
        peer.check()
    except AssertionError as broken:
        yield "sound", str(broken).partition("\n")[0] or "an assertion without a message"


def _unclean(peer: Peer, allowed: Sequence[str], *, intact: bool) -> Iterator[tuple[str, str]]:
    # Some reasons occur without corruption. "refusal unknown": a host refuses every datagram for a
    # process that is gone, and only refused probes are recognised. "stale": a pull that arrives
    # after the next one is answered once. "own name": a member that was behind a NAT tries to join
    # at the address that it had there. "unpaired": a datagram is for an earlier boot. "repeated":
    # the network has delivered one before. "not introduced": it has lost the one before.
    dropped = {
        reason: count
        for reason, count in peer.statistics().dropped.items()
        if count and reason not in allowed
    }
    if intact and dropped:
        yield "clean", f"dropped {dropped}"


def _unequal(
    peers: Sequence[tuple[Host, Peer]], may_differ: MayDiffer, now: int
) -> Iterator[tuple[str, Host, str]]:
    """Nodes with equal causal contexts and different digests."""
    first: dict[tuple[object, ...], tuple[Host, str]] = {}
    for host, peer in peers:
        digest = peer.digest()
        other, expected = first.setdefault(tuple(peer.context().spans()), (host, digest))
        if digest != expected and not may_differ(peer.store, other.process.store, now):
            yield "equal-state", host, f"digest {digest}, but {expected} at {other.name}"


def _invented(peers: Sequence[tuple[Host, Peer]]) -> Iterator[tuple[str, Host, str]]:
    """Nodes that do not consider themselves alive, or list a greater incarnation of another than
    that one has itself.
    """
    views = [(host, peer.members()) for host, peer in peers]
    own = {
        (member.name, member.id): member  # after a disk was cloned, two members have the same id
        for host, members in views
        for member in members
        # Incarnations start again with each boot, and a table may still show the boot before.
        if member.name == host.member and host.boots == 1
    }
    for host, members in views:
        for member in members:
            itself = own.get((member.name, member.id), member)
            if member.name == host.member and member.state != "alive":
                yield "self-alive", host, f"it considers itself {member.state}"
            if member.incarnation > itself.incarnation:
                detail = f"{member.name} at {member.incarnation}, itself at {itself.incarnation}"
                yield "own-word", host, detail
