"""Mutants of membership and failure detection. See `mutants`."""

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
from coterie.gossip.encryption.secure_channel import SecureChannel
from coterie.gossip.expiry.entry_expiry import EntryExpiry
from coterie.gossip.latency.local_health import LocalHealth
from coterie.gossip.member import Claim, State
from coterie.gossip.members import membership
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.quorum import Debounced
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.members.rumors import Rumors
from coterie.gossip.members.seed_watch import SeedWatch
from coterie.gossip.members.suspicion import Suspicion
from coterie.gossip.members.table_hashes import TableHashes
from coterie.gossip.persistence import Persistence
from coterie.gossip.probing.probe_order import ProbeOrder
from coterie.gossip.probing.prober import Prober
from coterie.gossip.replication import range_sync_client
from coterie.gossip.replication.pull_client import PullClient
from coterie.gossip.timing import SECOND, Timing
from coterie.gossip.wire import claims
from coterie.gossip.wire.envelope import SESSION_FORM, Cipher
from coterie.gossip.wiring.event_router import EventRouter


def no_refutation(patch: Any) -> None:
    """Ignore claims about the local member instead of refuting them."""
    patch.setattr(Membership, "_apply_to_self", lambda self, claim, now: None)


def refutes_with_same_incarnation(patch: Any) -> None:
    """Refute without raising the incarnation, which makes the refutation ineffective."""
    original = Membership._announce

    def declare(self: Membership, me: Claim) -> None:
        original(self, me._replace(incarnation=self.me.incarnation))

    patch.setattr(Membership, "_announce", declare)


def accuser_raises_incarnation(patch: Any) -> None:
    """Raise the incarnation of the suspect when accusing it."""
    original = Membership.accuse

    def accuse(self: Membership, suspect: Claim, now: int, *, refused: bool) -> None:
        raised = suspect._replace(incarnation=suspect.incarnation + 1)
        original(self, raised if suspect.state is State.ALIVE else suspect, now, refused=refused)

    patch.setattr(Membership, "accuse", accuse)


def never_reconnects(patch: Any) -> None:
    """Never reconnect to failed members, so that partitions do not heal."""
    patch.setattr(Reconnect, "_reconnect_round", lambda self, now: self.start(now))
    # The join requests to a failed seed would also heal a partition.
    patch.setattr(SeedWatch, "_poll", lambda self, now: None)


def suspicion_never_expires(patch: Any) -> None:
    """Never turn a suspicion into a failure."""
    patch.setattr(Membership, "_on_suspicion_expired", lambda self, name, now: None)


def always_probes_first_member(patch: Any) -> None:
    """Send every probe to the first member in the table."""

    def first(self: ProbeOrder) -> Claim | None:
        return next(iter(self._membership.others()), None)

    patch.setattr(ProbeOrder, "next", first)


def retransmits_rumors_forever(patch: Any) -> None:
    """Retransmit rumors without limit."""
    original = Rumors.take

    def take(self: Rumors, capacity: int, limit: int) -> list[bytes]:
        return original(self, capacity, 10**9 + limit)

    patch.setattr(Rumors, "take", take)


def no_new_epoch(patch: Any) -> None:
    """Use the same epoch for every boot, so that a restarted member cannot outrank old claims."""
    patch.setattr(Persistence, "next_epoch", lambda self, wall, entropy: 1)


def repeats_nonces_after_restart(patch: Any) -> None:
    """Start every boot with the same nonce."""
    original = SecureChannel.__init__

    def init(self: SecureChannel, secret: bytes, entropy: Any, *others: Any) -> None:
        original(self, secret, Random(secret).randbytes, *others)

    patch.setattr(SecureChannel, "__init__", init)


def accepts_modified_datagrams(patch: Any) -> None:
    """Substitute the last valid plaintext for a datagram that fails to decrypt."""
    original = Cipher.open
    last: list[bytes] = []

    def patched(self: Cipher, sealed: bytes, form: bytes, *rest: bytes) -> bytes | None:
        plain = original(self, sealed, form, *rest)
        if form == SESSION_FORM and plain is not None:
            last[:] = [plain]
        return last[0] if form == SESSION_FORM and last else plain

    patch.setattr(Cipher, "open", patched)


def never_pulls(patch: Any) -> None:
    """Never pull missing data."""
    patch.setattr(
        PullClient, "schedule", lambda self, name, context, now, *, immediately=False: None
    )


def does_not_save_data(patch: Any) -> None:
    """Persist the membership state, but no data."""
    patch.setattr(Store, "take_records", lambda self, _: self.discard_records() or [])


def one_replica_for_all_boots(patch: Any) -> None:
    """Reuse the previous replica name after a restart."""
    original = Persistence.load_into

    def load_into(self: Persistence, store: Store) -> None:
        original(self, store)
        last = [replica for replica, _, _ in store.context.spans()][:1]
        store.replica = last[0] if last else store.replica

    patch.setattr(Persistence, "load_into", load_into)


def stale_claim_revives_failed_member(patch: Any) -> None:
    """List a failed member as alive again because of an old claim."""
    original = Membership.apply

    def apply(self: Membership, claim: Claim, now: int, *, second_hand: bool = False) -> None:
        known = self.get(claim.name)
        if known is not None and known.state is State.FAILED and claim.state is State.ALIVE:
            self._table.pop(claim.name)
            self._hashes = TableHashes()
            for each in [*self._table.values()]:
                self._table.pop(each.name)
                self._store(each)
        original(self, claim, now, second_hand=second_hand)

    patch.setattr(Membership, "apply", apply)


# Membership events, and how long failed and departed members stay listed.


def reports_join_twice(patch: Any) -> None:
    """Report `MemberJoined` twice."""
    original = EventRouter.on_member_event

    def patched(self: EventRouter, event: MemberEvent) -> None:
        for _ in range(1 + isinstance(event, MemberJoined)):
            original(self, event)

    patch.setattr(EventRouter, "on_member_event", patched)


def does_not_report_recovery(patch: Any) -> None:
    """Do not report `MemberRecovered`."""
    original = EventRouter.on_member_event

    def patched(self: EventRouter, event: MemberEvent) -> None:
        if not isinstance(event, MemberRecovered):
            original(self, event)

    patch.setattr(EventRouter, "on_member_event", patched)


def reports_leave_as_failure(patch: Any) -> None:
    """Report `MemberFailed` instead of `MemberLeft`."""
    original = EventRouter.on_member_event

    def patched(self: EventRouter, event: MemberEvent) -> None:
        original(self, MemberFailed(event.member) if isinstance(event, MemberLeft) else event)

    patch.setattr(EventRouter, "on_member_event", patched)


def does_not_report_new_tags(patch: Any) -> None:
    """Do not report `MemberUpdated`."""
    original = EventRouter.on_member_event

    def patched(self: EventRouter, event: MemberEvent) -> None:
        if not isinstance(event, MemberUpdated):
            original(self, event)

    patch.setattr(EventRouter, "on_member_event", patched)


def reaps_members_too_early(patch: Any) -> None:
    """Reap failed and departed members after five seconds, regardless of the configuration."""
    original = Membership._start_timers

    def start_timers(self: Membership, claim: Claim, now: int) -> None:
        original(self, claim, now)
        if not claim.state.running:
            soon = now + 5 * SECOND
            self._timers.set(("member", claim.name), soon, lambda _: self._reap(claim))

    patch.setattr(Membership, "_start_timers", start_timers)


# Defects that need a dishonest or slow member to show. Unit tests also catch them: see `CAUGHT_BY`.


def believes_any_accuser(patch: Any) -> None:
    """Accept an accusation without a valid signature."""
    patch.setattr(membership, "is_accusation_signed", lambda claim, key: True)


def believes_any_record(patch: Any) -> None:
    """Accept a member record without the signature of its subject."""
    patch.setattr(claims, "is_authentic", lambda claim: True)
    # Bypass the cache, so that records are decoded again and no forged record outlives the mutant.
    patch.setattr(claims, "_decoded", claims._decoded.__wrapped__)


def counts_accusers_twice(patch: Any) -> None:
    """Count repeated accusations from the same accuser as independent confirmations."""

    def add_accusation(self: Suspicion, claim: Claim) -> bool:
        self.accusers[f"{claim.accuser} {len(self.accusers)}"] = claim
        return True

    patch.setattr(Suspicion, "add_accusation", add_accusation)


def fails_member_after_one_icmp_error(patch: Any) -> None:
    """Declare a member failed after a single ICMP port unreachable error."""
    original = Suspicion.deadline

    def deadline(self: Suspicion, timing: Timing, members: int, suspects: int = 1) -> int:
        refused = any(claim.refused for claim in self.accusers.values())
        return self.began if refused else original(self, timing, members, suspects)

    patch.setattr(Suspicion, "deadline", deadline)


def accuses_after_local_pause(patch: Any) -> None:
    """Blame peers for the acks missed during a local pause."""
    patch.setattr(LocalHealth, "check_late", lambda self, due, now, waited: False)
    patch.setattr(LocalHealth, "record_wakeup", lambda self, due, now: None)


def nacks_are_ignored(patch: Any) -> None:
    """Ignore the nacks of witnesses."""
    patch.setattr(Prober, "on_nack", lambda self, nack, sender, now: None)


def nacks_are_not_sent(patch: Any) -> None:
    """Never send a nack when acting as a witness."""

    def send_nack(self: Prober, sequence: int, *, refused: bool) -> None:
        self._relayed.pop(sequence)

    patch.setattr(Prober, "_send_nack", send_nack)


def freezes_quorum_view(patch: Any) -> None:
    """Never update the quorum view once it is known."""
    original = Debounced.update

    def patched(self: Debounced, state: Any, now: int) -> bool:
        return self.state == "unknown" and original(self, state, now)

    patch.setattr(Debounced, "update", patched)


def probe_omits_accusation(patch: Any) -> None:
    """Leave the accusation out of a probe that is sent to a suspect."""
    original = Prober.send_probe

    def send_probe(self: Prober, sequence: int, target: Claim, *frames: bytes) -> None:
        original(self, sequence, target._replace(state=State.ALIVE), *frames)

    patch.setattr(Prober, "send_probe", send_probe)


def accepts_ack_from_any_epoch(patch: Any) -> None:
    """Accept an ack from a different epoch of the probed member."""
    original = Prober.on_ack

    def on_ack(self: Prober, sequence: int, sender: str, _: int, now: int) -> Any:
        known = self._membership.get(sender)
        pending = self._find_pending(sequence)
        if pending is not None and pending.target.name == sender:
            known = pending.target
        return original(self, sequence, sender, known.epoch if known else 0, now)

    patch.setattr(Prober, "on_ack", on_ack)


def trusts_single_failure_declaration(patch: Any) -> None:
    """Mark a member as failed after a failure declaration from a single member."""
    patch.setattr(Suspicion, "corroborates", lambda self, accuser, timing, members: True)
    # The victim would otherwise refute the declaration before it takes effect.
    patch.setattr(Suspicion, "failure_due", property(lambda self: self.opened_at))


def never_drops_expired_entries(patch: Any) -> None:
    """Keep expired entries in memory and on disk."""
    patch.setattr(EntryExpiry, "expire_slice", lambda self, now: None)


def hashes_expiring_entries(patch: Any) -> None:
    """Treat an entry that has expired at only one member as a difference to repair."""
    patch.setattr("coterie.crdt.store.leaf_hashes.non_expiring", lambda entry: entry)


def withholds_locally_expired_writes(patch: Any) -> None:
    """Forward an update without its write if the write has expired by the local clock."""
    original = Store.drop_expired

    def drop_early(self: Store, key: bytes, **options: Any) -> Any:
        return original(self, key, **options | {"include_unstable": True})

    patch.setattr(Store, "drop_expired", drop_early)


def range_match_never_goes_stale(patch: Any) -> None:
    """Treat a range as matching during a range sync, even though it has changed since."""

    def patched(seen: Any, version: int, ranges: Any) -> range_sync_client.MatchingRanges:
        return original(seen, ANY, ranges)

    original = range_sync_client.MatchingRanges
    patch.setattr(range_sync_client, "MatchingRanges", patched)


def treats_missing_leaves_as_matching(patch: Any) -> None:
    """Treat a leaf as matching during a range sync, even if the other member is missing it."""
    patch.setattr(range_sync_client, "unpack_bits", lambda data, count: [True] * count)


_ACCUSATION_TESTS = "tests/gossip/members/test_accusations.py::"
_SUSPICION_TESTS = "tests/gossip/members/test_suspicion.py::"
_RANGE_SYNC_TESTS = "tests/gossip/replication/test_range_sync.py::"
_WITNESS_TESTS = "tests/gossip/probing/test_witnesses.py::"
_EXPIRY_TESTS = "tests/gossip/expiry/test_entry_expiry.py::"

CAUGHT_BY = {
    believes_any_accuser: _ACCUSATION_TESTS
    + "test_accusation_with_invalid_signature_is_counted_and_ignored",
    believes_any_record: "tests/gossip/wire/test_messages.py::test_forged_record_is_skipped",
    counts_accusers_twice: _SUSPICION_TESTS + "test_duplicate_accuser_counts_once",
    fails_member_after_one_icmp_error: _SUSPICION_TESTS
    + "test_immediate_failure_needs_at_least_two_port_unreachable_reports",
    accuses_after_local_pause: _WITNESS_TESTS
    + "test_probe_is_void_if_its_deadline_timer_fires_late",
    nacks_are_ignored: _WITNESS_TESTS
    + "test_probe_concludes_early_when_every_relay_has_sent_a_nack",
    nacks_are_not_sent: _WITNESS_TESTS + "test_relay_sends_a_nack_after_80_percent_of_the_timeout",
    probe_omits_accusation: "tests/gossip/test_peer.py::"
    "test_probe_of_a_suspect_carries_the_accusation",
    accepts_ack_from_any_epoch: _WITNESS_TESTS + "test_ack_from_a_different_epoch_is_ignored",
    trusts_single_failure_declaration: _ACCUSATION_TESTS
    + "test_single_failure_claim_only_starts_a_suspicion",
    never_drops_expired_entries: _EXPIRY_TESTS
    + "test_expiry_drops_entries_without_extra_datagrams",
    hashes_expiring_entries: "tests/crdt/core/test_expiry.py::test_digest_excludes_expiring_writes",
    withholds_locally_expired_writes: "tests/crdt/core/test_expiry.py::"
    "test_member_with_fast_clock_forwards_locally_expired_writes",
    range_match_never_goes_stale: _RANGE_SYNC_TESTS
    + "test_stale_delta_during_range_sync_does_not_resurrect_entry",
    treats_missing_leaves_as_matching: _RANGE_SYNC_TESTS + "test_small_store_skips_range_hashes",
}
"""Mutants rarely exposed by random plans, each with a unit test that catches it.

`probe_omits_accusation` and `accepts_ack_from_any_epoch` only slow down recovery, and violate no
invariant.
"""
