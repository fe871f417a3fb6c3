"""Mutants of membership and failure detection; see `mutants`."""

from __future__ import annotations

from random import Random
from typing import Any
from unittest.mock import ANY

from coterie.crdt import Store
from coterie.gossip import (
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberUpdated,
)
from coterie.gossip.encryption.secure_channel import Channel
from coterie.gossip.local_health import Health
from coterie.gossip.member import Claim, State
from coterie.gossip.members import membership
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.quorum import Steady
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.members.rumors import Rumors
from coterie.gossip.members.suspicion import Suspicion
from coterie.gossip.members.table_hashes import TableHashes
from coterie.gossip.peer import _Exchange
from coterie.gossip.persistence import Persistence
from coterie.gossip.probing.probe_order import ProbeOrder
from coterie.gossip.probing.prober import Prober
from coterie.gossip.replication import range_sync_client as comparisons
from coterie.gossip.replication.expiry import Endings
from coterie.gossip.replication.push_pull import Replication
from coterie.gossip.timing import SECOND, Timing
from coterie.gossip.wire import claims
from coterie.gossip.wire.envelope import PAIR, Cipher


def no_refutation(patch: Any) -> None:
    """A member ignores claims about itself, and does not refute."""
    patch.setattr(Membership, "_apply_to_self", lambda self, claim, now: None)


def refutes_as_before(patch: Any) -> None:
    """A refutation does not raise the incarnation, so others ignore it."""
    honest = Membership._declare

    def declare(self: Membership, me: Claim) -> None:
        honest(self, me._replace(incarnation=self.me.incarnation))

    patch.setattr(Membership, "_declare", declare)


def foreign_incarnation(patch: Any) -> None:
    """An accuser raises the incarnation of its suspect."""
    honest = Membership.accuse

    def accuse(self: Membership, suspect: Claim, now: int, *, refused: bool) -> None:
        raised = suspect._replace(incarnation=suspect.incarnation + 1)
        honest(self, raised if suspect.state is State.ALIVE else suspect, now, refused=refused)

    patch.setattr(Membership, "accuse", accuse)


def nobody_is_called_again(patch: Any) -> None:
    """Members do not reconnect to failed ones, so a partition does not heal."""
    patch.setattr(Reconnect, "_call_missing", lambda self, now: self.start(now))


def suspects_for_ever(patch: Any) -> None:
    """A suspicion never ends in a failure."""
    patch.setattr(Membership, "_suspicion_expired", lambda self, name, now: None)


def the_same_is_probed(patch: Any) -> None:
    """Every probe goes to the first member in the table."""

    def first(self: ProbeOrder) -> Claim | None:
        return next(iter(self._membership.others()), None)

    patch.setattr(ProbeOrder, "next", first)


def news_for_ever(patch: Any) -> None:
    """Rumors are sent without limit."""
    honest = Rumors.take

    def take(self: Rumors, room: int, limit: int) -> list[bytes]:
        return honest(self, room, 10**9 + limit)

    patch.setattr(Rumors, "take", take)


def no_new_epoch(patch: Any) -> None:
    """Every boot has the same epoch, so a restarted member does not outrank old claims."""
    patch.setattr(Persistence, "next_epoch", lambda self, wall, entropy: 1)


def one_boot_of_nonces(patch: Any) -> None:
    """Every boot starts with the same nonce."""
    honest = Channel.__init__

    def init(self: Channel, secret: bytes, entropy: Any, *others: Any) -> None:
        honest(self, secret, Random(secret).randbytes, *others)

    patch.setattr(Channel, "__init__", init)


def opens_what_was_altered(patch: Any) -> None:
    """A datagram that cannot be decrypted is replaced by the last one that could."""
    honest = Cipher.open
    last: list[bytes] = []

    def opened(self: Cipher, sealed: bytes, form: bytes, *rest: bytes) -> bytes | None:
        plain = honest(self, sealed, form, *rest)
        if form == PAIR and plain is not None:
            last[:] = [plain]
        return last[0] if form == PAIR and last else plain

    patch.setattr(Cipher, "open", opened)


def never_pulls(patch: Any) -> None:
    """Members never pull missing data."""
    patch.setattr(Replication, "_fall_behind", lambda self, name, context, now: None)


def does_not_save_data(patch: Any) -> None:
    """The disk keeps membership, but no data."""
    patch.setattr(Store, "take_records", lambda self, _: self.discard_records() or [])


def one_replica_for_all_boots(patch: Any) -> None:
    """A restarted member uses the replica name of its last boot again."""
    honest = Persistence.load_into

    def load_into(self: Persistence, store: Store) -> None:
        honest(self, store)
        last = [replica for replica, _, _ in store.context.spans()][:1]
        store.replica = last[0] if last else store.replica

    patch.setattr(Persistence, "load_into", load_into)


def dead_are_news(patch: Any) -> None:
    """A failed member is listed as alive again because of an old claim."""
    honest = Membership.apply

    def apply(self: Membership, claim: Claim, now: int, *, hearsay: bool = False) -> None:
        known = self.get(claim.name)
        if known is not None and known.state is State.FAILED and claim.state is State.ALIVE:
            self._table.pop(claim.name)
            self._hashes = TableHashes()
            for each in [*self._table.values()]:
                self._table.pop(each.name)
                self._store(each)
        honest(self, claim, now, hearsay=hearsay)

    patch.setattr(Membership, "apply", apply)


# What users are told, and for how long they are shown who is gone.


def joining_is_told_twice(patch: Any) -> None:
    """`MemberJoined` is reported twice."""
    honest = _Exchange.member_changed

    def tell(self: _Exchange, event: MemberEvent) -> None:
        for _ in range(1 + isinstance(event, MemberJoined)):
            honest(self, event)

    patch.setattr(_Exchange, "member_changed", tell)


def recovery_is_not_told(patch: Any) -> None:
    """`MemberRecovered` is not reported."""
    honest = _Exchange.member_changed

    def tell(self: _Exchange, event: MemberEvent) -> None:
        if not isinstance(event, MemberRecovered):
            honest(self, event)

    patch.setattr(_Exchange, "member_changed", tell)


def leaving_is_told_as_failure(patch: Any) -> None:
    """`MemberFailed` is reported when a member left."""
    honest = _Exchange.member_changed

    def tell(self: _Exchange, event: MemberEvent) -> None:
        honest(self, MemberFailed(event.member) if isinstance(event, MemberLeft) else event)

    patch.setattr(_Exchange, "member_changed", tell)


def new_tags_are_not_told(patch: Any) -> None:
    """`MemberUpdated` is not reported."""
    honest = _Exchange.member_changed

    def tell(self: _Exchange, event: MemberEvent) -> None:
        if not isinstance(event, MemberUpdated):
            honest(self, event)

    patch.setattr(_Exchange, "member_changed", tell)


def forgets_the_dead_at_once(patch: Any) -> None:
    """Failed and departed members are dropped after five seconds, whatever is configured."""
    honest = Membership._start_timers

    def start_timers(self: Membership, claim: Claim, now: int) -> None:
        honest(self, claim, now)
        if not claim.state.running:
            soon = now + 5 * SECOND
            self._timers.set(("member", claim.name), soon, lambda _: self._forget(claim))

    patch.setattr(Membership, "_start_timers", start_timers)


# What takes somebody who lies, or who is slow. Unit tests catch these, too: `NOTICED`.


def believes_any_accuser(patch: Any) -> None:
    """An accusation counts without a valid signature."""
    patch.setattr(membership, "is_proven", lambda claim, key: True)


def believes_any_record(patch: Any) -> None:
    """A record is believed without its subject's signature."""
    patch.setattr(claims, "is_genuine", lambda claim: True)
    # Decoded anew, and not to be remembered when the rule holds again.
    patch.setattr(claims, "_decoded", claims._decoded.__wrapped__)


def counts_accusers_twice(patch: Any) -> None:
    """Confirmations by the same accuser are counted each time."""

    def add_accusation(self: Suspicion, claim: Claim) -> bool:
        self.accusers[f"{claim.accuser} {len(self.accusers)}"] = claim
        return True

    patch.setattr(Suspicion, "add_accusation", add_accusation)


def one_refusal_is_a_verdict(patch: Any) -> None:
    """One refused probe is enough to declare a member failed."""
    honest = Suspicion.deadline

    def deadline(self: Suspicion, timing: Timing, members: int, suspects: int = 1) -> int:
        refused = any(claim.refused for claim in self.accusers.values())
        return self.began if refused else honest(self, timing, members, suspects)

    patch.setattr(Suspicion, "deadline", deadline)


def late_verdicts_count(patch: Any) -> None:
    """A process that stood still blames its suspects for the answers it missed."""
    patch.setattr(Health, "late", lambda self, due, now, waited: False)
    patch.setattr(Health, "woken", lambda self, due, now: None)


def nacks_are_ignored(patch: Any) -> None:
    """Members ignore nacks of witnesses."""
    patch.setattr(Prober, "on_nack", lambda self, nack, sender, now: None)


def nacks_are_not_sent(patch: Any) -> None:
    """A witness sends no nack."""

    def send_nack(self: Prober, sequence: int, *, refused: bool) -> None:
        self._relayed.pop(sequence)

    patch.setattr(Prober, "_send_nack", send_nack)


def the_quorum_view_stays(patch: Any) -> None:
    """The quorum view never changes again."""
    honest = Steady.look

    def look(self: Steady, state: Any, now: int) -> bool:
        return self.state == "unknown" and honest(self, state, now)

    patch.setattr(Steady, "look", look)


def a_suspect_is_not_told(patch: Any) -> None:
    """A probe does not tell a suspect about its accusation."""
    honest = Prober.send_probe

    def send_probe(self: Prober, sequence: int, target: Claim, *frames: bytes) -> None:
        honest(self, sequence, target._replace(state=State.ALIVE), *frames)

    patch.setattr(Prober, "send_probe", send_probe)


def any_boot_answers(patch: Any) -> None:
    """An ack from another boot of the target counts."""
    honest = Prober.on_ack

    def on_ack(self: Prober, sequence: int, sender: str, _: int, now: int) -> Any:
        known = self._membership.get(sender)
        pending = self._find_pending(sequence)
        if pending is not None and pending.target.name == sender:
            known = pending.target
        return honest(self, sequence, sender, known.epoch if known else 0, now)

    patch.setattr(Prober, "on_ack", on_ack)


def believes_one_verdict(patch: Any) -> None:
    """A single verdict is enough to declare a member failed."""
    patch.setattr(Suspicion, "corroborates", lambda self, accuser, timing, members: True)


def never_drops_what_has_ended(patch: Any) -> None:
    """Entries that have ended stay in memory and on the disk."""
    patch.setattr(Endings, "_end", lambda self, now: None)


def brings_back_what_has_ended(patch: Any) -> None:
    """Members take an entry that has ended at one of them for a difference to be repaired."""
    patch.setattr("coterie.crdt.leaf_hashes.lasting", lambda entry: entry)


def keeps_from_others_what_has_ended(patch: Any) -> None:
    """A member whose clock is ahead passes on an event without its write."""
    honest = Store.drop_ended
    patch.setattr(Store, "drop_ended", lambda self, key, at_once: honest(self, key, at_once=True))


def a_range_is_the_same_for_ever(patch: Any) -> None:
    """In a comparison of all keys, a range counts as the same though it has changed since."""

    def agreed(seen: Any, version: int, ranges: Any) -> comparisons.Agreed:
        return honest(seen, ANY, ranges)

    honest = comparisons.Agreed
    patch.setattr(comparisons, "Agreed", agreed)


def what_is_not_sent_is_the_same(patch: Any) -> None:
    """In a comparison of all keys, a leaf that the other member lacks counts as the same."""
    patch.setattr(comparisons, "unpack_bits", lambda data, count: [True] * count)


_A = "tests/gossip/members/test_accusations.py::"
_S = "tests/gossip/members/test_suspicion.py::"
_C = "tests/gossip/replication/test_range_sync.py::"
_W = "tests/gossip/probing/test_witnesses.py::"
_E = "tests/gossip/replication/test_expiry.py::"

NOTICED = {
    believes_any_accuser: _A
    + "test_an_accusation_that_is_not_its_accusers_is_counted_and_not_believed",
    believes_any_record: "tests/gossip/wire/test_messages.py::"
    "test_a_record_that_its_subject_did_not_sign_is_passed_over",
    counts_accusers_twice: _S + "test_the_same_accuser_counts_once",
    one_refusal_is_a_verdict: _S + "test_several_refusals_end_the_wait_and_one_never_does",
    late_verdicts_count: _W + "test_a_late_verdict_is_void",
    nacks_are_ignored: _W + "test_when_all_witnesses_were_silent_the_verdict_falls_early",
    nacks_are_not_sent: _W
    + "test_a_relay_says_after_80_percent_of_its_time_that_there_was_no_answer",
    a_suspect_is_not_told: "tests/gossip/test_peer.py::"
    "test_the_probe_of_a_suspect_says_what_it_is_accused_of",
    any_boot_answers: _W + "test_the_answer_of_another_boot_does_not_count",
    believes_one_verdict: _A + "test_nobody_is_believed_alone_who_says_that_a_member_has_failed",
    never_drops_what_has_ended: _E + "test_every_member_drops_an_entry_without_a_datagram_more",
    brings_back_what_has_ended: "tests/crdt/test_expiry.py::"
    "test_hashes_count_only_what_lasts_so_that_clocks_make_no_difference",
    keeps_from_others_what_has_ended: "tests/crdt/test_expiry.py::"
    "test_a_member_whose_clock_is_ahead_passes_on_what_has_ended_there",
    a_range_is_the_same_for_ever: _C
    + "test_an_old_message_during_a_comparison_brings_nothing_back",
    what_is_not_sent_is_the_same: _C + "test_few_entries_need_no_hashes_of_ranges",
}
"""Mutants with the unit test that catches each, because random plans seldom do. Two of them,
`a_suspect_is_not_told` and `any_boot_answers`, only make healing slower and break no invariant.
"""
