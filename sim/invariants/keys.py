"""Checks that keyrings converge, and that expelled members stay out.

Unlike an operator, the checker can see which secrets an expelled process holds.
"""

from collections.abc import Collection, Iterator, Sequence

from coterie.gossip import Peer
from coterie.gossip.encryption.keyring import Keyring
from coterie.gossip.identity import member_id
from coterie.gossip.member import Claim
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
        ring = peer.components.keys.ring
        expelled = expelled_ids(ring)
        if not expelled:
            return
        self._report.checked(Rule.EXPULSION_ENFORCED)
        self._check_not_listed(host, peer, expelled, now)
        # A closed keyring admits only listed members, so a leaked secret is harmless.
        if not ring.closed:
            self._check_secrets_revoked(ring, expelled, now)

    def _check_not_listed(self, host: Host, peer: Peer, expelled: set[bytes], now: int) -> None:
        for claim in peer.components.membership.claims():
            is_other_running = claim.state.running and claim.name != host.member
            if not is_other_running or member_id(claim.key) not in expelled:
                continue
            if self._may_come_from_lie(claim, peer.components.keys.ring):
                self._report.exempt(Exemption.LIE_ABOUT_EXPELLED)
            else:
                detail = f"{claim.name} is listed as running"
                self._report(Rule.EXPULSION_ENFORCED, host.name, now, detail)

    def _may_come_from_lie(self, claim: Claim, ring: Keyring) -> bool:
        """Return whether a malicious member may have caused `claim` about an expelled member.

        An expulsion names one epoch of a member, and a restart begins a new epoch. A false
        accusation about the new epoch gets the member listed as a suspect, which counts as running.
        """
        has_restarted = (member_id(claim.key), claim.epoch) not in ring.expulsions
        is_accusation = bool(claim.accuser)
        was_lied_about = (claim.key, claim.epoch) in self.lied_about
        return has_restarted and is_accusation and was_lied_about

    def _check_secrets_revoked(self, ring: Keyring, expelled: set[bytes], now: int) -> None:
        for host in self._hosts:
            peer = host.peer
            if peer is None or member_id(peer.components.membership.me.key) not in expelled:
                continue
            held_secrets = {*peer.components.keys.ring.secrets, peer.components.keys.secret}
            if not held_secrets.isdisjoint(ring.secrets):
                detail = f"{host.name} is expelled, but still holds a valid secret"
                self._report(Rule.EXPULSION_ENFORCED, host.name, now, detail)

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the keyrings that still differ in `core`, the hosts that must converge."""
        hosts = running_hosts(self._hosts, core)
        rings = {
            host.name: host.peer.components.keys.ring for host in hosts if host.peer is not None
        }
        for name, ring in rings.items():
            first_ring = rings[hosts[0].name]
            if _expel_each_other(first_ring, ring):
                self._report.exempt(Exemption.MUTUAL_EXPULSION)
            elif ring != first_ring:
                yield f"{name} has a different keyring from {hosts[0].name}"


def _expel_each_other(a: Keyring, b: Keyring) -> bool:
    """Return whether each of two keyrings expels the author of the other keyring."""
    return member_id(a.author) in expelled_ids(b) and member_id(b.author) in expelled_ids(a)


def expelled_ids(ring: Keyring) -> set[bytes]:
    """Return the IDs of the members that `ring` expels."""
    return {expulsion.member for expulsion in ring.expulsions} - ring.members
