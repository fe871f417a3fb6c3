"""Tells other members directly that this member has left, and counts their acks.

A notice is a probe that carries this member's claim and its latest small broadcasts. A notice is
repeated until it is acknowledged, so those broadcasts survive an outage without a separate wait.

An ack from a member that is also leaving does not count. Otherwise, when most of a cluster leaves
at the same time, the remaining members might never be notified.
"""

from random import Random

from coterie.gossip.member import Claim
from coterie.gossip.members.membership import Membership
from coterie.gossip.messaging.broadcasts import Broadcasts
from coterie.gossip.probing.prober import Prober
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import encode_claims

NOTIFY_FANOUT = 8
"""Maximum number of members that are notified directly in one round."""

REQUIRED_ACKS = 4
"""Number of acks needed from members that stay. Waiting for all would let a crashed member delay
the leave, and gossip spreads quickly from four.
"""


class LeaveNotices:
    """Chooses the recipients of each round of notices. The caller times the rounds."""

    def __init__(
        self, membership: Membership, prober: Prober, broadcasts: Broadcasts, random: Random
    ) -> None:
        self._membership = membership
        self._prober = prober
        self._broadcasts = broadcasts
        self._random = random
        self.pending_probes: dict[int, str] = {}
        """The recipient of each unanswered probe that announces the leave, by sequence number."""
        self._acknowledged: set[str] = set()
        """The members that have acknowledged the leave and were not leaving themselves."""

    def send_round(self, began_at: int) -> bool:
        """Notify members that have not acknowledged the leave. Return whether there were any."""
        others = self._unacknowledged()
        self._retain_probes({other.name for other in others})
        # Repeat the unanswered probes, and fill the rest of the fanout with further members.
        probed = set(self.pending_probes.values())
        targets = [other for other in others if other.name in probed]
        unprobed = [other for other in others if other.name not in probed]
        vacancies = max(0, NOTIFY_FANOUT - len(targets))
        targets += self._random.sample(unprobed, min(vacancies, len(unprobed)))
        self.pending_probes |= {self._notify(other, began_at): other.name for other in targets}
        return bool(targets)

    def notify_observers(self, began_at: int) -> None:
        """Announce the leave to some observers without waiting, because they may be suspended."""
        observers = [other for other in self._membership.others() if other.is_observer]
        for observer in observers[:NOTIFY_FANOUT]:
            self._notify(observer, began_at)

    def _notify(self, member: Claim, began_at: int) -> int:
        """Send a notice of the leave that began at `began_at`, and return its sequence number."""
        leave_claim = encode_claims([encode_claim(self._membership.me)])
        events = self._broadcasts.resend_latest(member, began_at, len(leave_claim))
        return self._prober.probe(member, *events, leave_claim)

    def on_ack(self, sequence: int) -> None:
        """Count the ack of the pending probe `sequence`."""
        name = self.pending_probes[sequence]
        self._retain_probes(set(self.pending_probes.values()) - {name})
        listed = self._membership.get(name)
        if listed is not None and listed.state.running:
            self._acknowledged.add(name)

    def has_ack_from(self, name: str) -> bool:
        return name in self._acknowledged

    def has_enough_acks(self) -> bool:
        return len(self._acknowledged) >= REQUIRED_ACKS or not self._unacknowledged()

    def _retain_probes(self, names: set[str]) -> None:
        """Forget the pending probes, except the probes to the members `names`."""
        probes = self.pending_probes.items()
        self.pending_probes = {sequence: name for sequence, name in probes if name in names}

    def _unacknowledged(self) -> list[Claim]:
        """Return the running full members that have not acknowledged the leave."""
        others = self._membership.full_others()
        return [other for other in others if other.name not in self._acknowledged]
