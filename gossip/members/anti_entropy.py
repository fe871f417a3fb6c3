"""Anti-entropy: finds and repairs differences between the tables of two members.

A hash of the table rides on every probe and its answer, so members that agree send nothing more.
Where the hashes differ, and no gossip in flight would explain it, a member sends the hashes of the
parts of its table (`Buckets`), and the answer is the claims in the parts that differ. So a missed
rumor costs only the difference to repair, and two halves of a cluster that meet again exchange all
that they know.
"""

from __future__ import annotations

from coterie.gossip.member import ALIVE, Claim, Recipient
from coterie.gossip.peer_context import Shared
from coterie.gossip.wire.messages import CLAIMS_MAX, Buckets, encode_seen

TABLE_DATAGRAMS = 32
"""The most datagrams of claims in one answer. The rest arrives as gossip, or with the next
comparison."""


class AntiEntropy:
    """Compares our table with those of others, by hashes, and exchanges the claims that differ."""

    def __init__(self, shared: Shared) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(AntiEntropy)
        self._random = shared.random.stream("anti entropy")
        self._outbox = shared.outbox
        self._heard: dict[str, tuple[bytes, bytes]] = {}
        self._latest = (b"", b"")  # the last pair of hashes: one object for all members that agree
        self._waited = False

    def on_digest(self, back: Recipient, data: bytes, table: bytes, now: int) -> None:
        """Note the hashes of a member's data and table, and ask for what we lack if its table
        differs from ours.
        """
        if (data, table) != self._latest:
            self._latest = (data, table)
        self._heard[back.name] = self._latest
        if table == self._membership.digest or "compare" in self._timers:
            return
        # The tables may differ only because of gossip in flight, so wait once. Not longer, since a
        # large cluster always has some; and not while a suspect may fail for lack of an answer.
        membership = self._membership
        patient = not self._waited and not membership.suspicions
        self._waited = patient and len(membership.rumors) > 0
        pause = self._timing.probe_interval // 2
        self._timers.set("compare", now + (4 * pause if self._waited else pause), lambda _: None)
        if self._waited:
            return
        self._outbox.send_message(back, Buckets(self._membership.bucket_hashes()))

    def send_difference(self, buckets: Buckets, back: Recipient, *, whole: bool) -> None:
        """Send a member our claims in the parts where its table differs from ours: `whole`, or as
        much as fits into one datagram.
        """
        mine = self._membership.bucket_hashes()
        pairs = enumerate(zip(mine, buckets.hashes, strict=False))
        differ = [place for place, (here, there) in pairs if here != there]
        self._send(back, self._membership.claims(differ), limit=TABLE_DATAGRAMS if whole else 1)

    def send_table(self, back: Recipient, call: int, *, whole: bool) -> None:
        """Answer a call with our table: the `whole`, or as much as fits into one datagram if the
        caller announces another address. Then it also learns the address that we see it at.
        """
        if not whole:  # first, so that it knows its address when it meets the members
            self._outbox.send(back, encode_seen(back.address))
        self._send(back, self._membership.claims(), call, TABLE_DATAGRAMS if whole else 1)

    def _send(
        self,
        to: Recipient,
        claims: list[Claim],
        call: int = 0,
        limit: int = TABLE_DATAGRAMS,
    ) -> None:
        """Send our own claim, then others in random order, so that what has no room now is sent
        another time.
        """
        # No larger sample than there is room for: any member may ask, and the table may be long.
        chosen = self._random.sample(claims, min(len(claims), limit * CLAIMS_MAX))
        me = self._membership.me
        first = [claim for claim in claims if claim.name == me.name]
        others = [claim for claim in chosen if claim.name != me.name]
        self._outbox.send_table(to, first + others, limit, call)

    def agreed(self, data: bytes) -> bool:
        """Whether every other member is alive and last sent this hash of data and our hash of the
        table.
        """
        mine = (data, self._membership.digest)
        others = self._membership.others()
        return all(other.state is ALIVE and self._heard.get(other.name) == mine for other in others)

    def forget(self, name: str) -> None:
        """A member is gone or restarted: drop the hashes that it sent."""
        self._heard.pop(name, None)
