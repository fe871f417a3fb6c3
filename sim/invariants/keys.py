"""Checks the keyrings: those of members that stay become one, and whoever was expelled stays out.

The checker knows what no operator can: which secrets an expelled process holds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from coterie.gossip import Peer
from coterie.gossip.encryption.keyring import Keyring
from coterie.gossip.identity import member_id
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report


class KeysChecker:
    """Checks the keyring of every process."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Check a process that has heard of expulsions."""
        ring = peer.keys.ring
        out = expelled(ring)
        if not out:
            return
        self._report.checked("expelled")
        for claim in peer._membership.claims():
            if claim.state.running and member_id(claim.key) in out and claim.name != host.member:
                self._report("expelled", host.name, now, f"{claim.name} is listed as running")
        if ring.closed:
            return  # a secret alone lets nobody in
        for other in self._hosts:
            thief = other.peer
            if thief is None or member_id(thief._membership.me.key) not in out:
                continue
            if {*thief.keys.ring.secrets, thief.keys.secret} & {*ring.secrets}:
                detail = f"{other.name} is expelled here, and holds a secret that is valid here"
                self._report("expelled", other.name, now, detail)

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: members of the core that have different keyrings."""
        first: tuple[str, Keyring] | None = None
        for host in self._hosts:
            if host.name in core and host.running and host.peer is not None:
                name, ring = first = first or (host.name, host.peer.keys.ring)
                if host.peer.keys.ring != ring:
                    yield f"{host.name} has another keyring than {name}"


def expelled(ring: Keyring) -> set[bytes]:
    """The ids of the members that are out."""
    return {expulsion.member for expulsion in ring.out} - ring.stay
