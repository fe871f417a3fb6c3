"""Checks that the keyrings of the remaining members converge, and that expelled members stay out.

Unlike an operator, the checker can see which secrets an expelled process holds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from coterie.gossip import Peer
from coterie.gossip.encryption.keyring import Keyring
from coterie.gossip.identity import member_id
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.peer_state import running_hosts


class KeysChecker:
    """Checks the keyring of every process."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self.lied_about: set[tuple[bytes, int]] = set()
        """The key and the epoch of each process about which another member has lied."""

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Report expelled members that `peer` lists as running, or that hold a valid secret."""
        ring = peer.keys.ring
        expelled = expelled_ids(ring)
        if not expelled:
            return
        self._report.checked(Rule.EXPULSION_ENFORCED)
        for claim in peer._components.membership.claims():
            claimed_id = member_id(claim.key) if claim.state.running else None
            if claimed_id not in expelled or claim.name == host.member:
                continue
            has_restarted = (claimed_id, claim.epoch) not in ring.expulsions
            if has_restarted and claim.accuser and (claim.key, claim.epoch) in self.lied_about:
                self._report.exempt(Exemption.LIE_ABOUT_EXPELLED)
            else:
                detail = f"{claim.name} is listed as running"
                self._report(Rule.EXPULSION_ENFORCED, host.name, now, detail)
        if ring.closed:
            # A closed keyring admits only listed members, so a leaked secret is harmless.
            return
        for other in self._hosts:
            other_peer = other.peer
            if (
                other_peer is None
                or member_id(other_peer._components.membership.me.key) not in expelled
            ):
                continue
            if {*other_peer.keys.ring.secrets, other_peer.keys.secret} & {*ring.secrets}:
                detail = f"{other.name} is expelled, but still holds a valid secret"
                self._report(Rule.EXPULSION_ENFORCED, other.name, now, detail)

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the members of `core` whose keyrings have not converged yet."""
        hosts = running_hosts(self._hosts, core)
        for host in hosts:
            ring, first_ring = host.process.keys.ring, hosts[0].process.keys.ring
            if _expel_each_other(first_ring, ring):
                self._report.exempt(Exemption.MUTUAL_EXPULSION)
            elif ring != first_ring:
                yield f"{host.name} has a different keyring from {hosts[0].name}"


def _expel_each_other(a: Keyring, b: Keyring) -> bool:
    """Return whether each of two keyrings expels the author of the other keyring."""
    return member_id(a.author) in expelled_ids(b) and member_id(b.author) in expelled_ids(a)


def expelled_ids(ring: Keyring) -> set[bytes]:
    """Return the IDs of the members that `ring` expels."""
    return {expulsion.member for expulsion in ring.expulsions} - ring.members
