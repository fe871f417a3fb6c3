"""Membership: the table of members, and the rules by which claims change it.

Every claim goes through `apply`, whichever member made it, so precedence is decided in one place. A
claim that changes the table is passed on as news.

A member is suspected before it fails, and has time to refute: a claim that we are suspect or failed
makes us raise our incarnation and say that we are alive, which outranks the accusation. The time
depends on the number of accusers (`suspicion.py`). No member is believed alone when it says that
another has failed.

Claims in a `Table` are hearsay: the sender believed them at some time. There, a "failed" about a
member that is alive here only makes it suspect. So when a partition heals, no member fails on the
old verdicts of the other half; the suspects refute.

References: SWIM, sections 4.1 and 4.2; "Lifeguard" (2018), section IV.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from coterie.gossip.coordinates import Vivaldi
from coterie.gossip.effects import MemberUpdated, NameConflict
from coterie.gossip.hooks import OF_MEMBERS, Listener, Work
from coterie.gossip.identity import Identity, is_proven, member_id
from coterie.gossip.local_health import Health
from coterie.gossip.member import (
    UNSENT,
    Address,
    Claim,
    Member,
    State,
    TagPairs,
    is_copied,
    second_address,
)
from coterie.gossip.rate_limit import RefutationLimit
from coterie.gossip.rtt import RoundTrips
from coterie.gossip.timers import Timers
from coterie.gossip.timing import Timing
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.fields import U64
from coterie.gossip.wire.messages import HASH_BYTES

from .member_events import event_of
from .name_conflicts import NameConflicts
from .rumors import Rumors
from .suspicion import Suspicions
from .table_hashes import TableHashes, bucket_of
from .tag_cache import TagCache
from .tombstones import Tombstones

MAX_MEMBERS = 8192
"""The most members in the table, failed and departed ones included. The one that has been gone for
longest makes room; if all are running, a further member is refused and counted."""

EPOCH_MAX = 2**62
"""The greatest epoch of another key with our name that we go above: a time in the year 2116. Up to
there we take it for an earlier process here, whatever our clock says: a machine without a clock of
its own starts in 1970. Further ahead it is an attack, meant to use up the numbers, and is ignored.
"""

RENAMED_WITHIN = 1000
"""The most by which the epochs of one boot differ under two names. Each new name takes the next
epoch, and two boots with one key are further apart: an epoch is a time in nanoseconds."""

_GIVEN_UP = (State.SUSPECT, State.FAILED)
"""The states in which another member can make a member leave."""

_PASSED_ON = (State.SUSPECT, State.LEFT)
"""The states that are passed on even as hearsay: a suspect must learn of it to refute, and perhaps
no other member repeats that one left."""


class Membership:
    """The table of members, as one of them sees it."""

    def __init__(
        self,
        me: Claim,
        identity: Identity,
        timing: Timing,
        timers: Timers,
        listener: Listener,
        work: Work,
        vivaldi: Vivaldi,
        *,
        patience: int = 0,
    ) -> None:
        """`patience` is how long a conflict about our name lasts before users are told."""
        self._listener = listener
        self._work = work
        self.vivaldi = vivaldi
        """Estimates the round trips to members for which none was measured."""
        self.tags = TagCache()
        """The tags of members, and those that have to be fetched."""
        riding, tags_hash = self.tags.carried(me.name, me.tags)
        self.me = identity.signed(me._replace(tags=riding, tags_hash=tags_hash))
        self.version = 0
        """The number of changes of the table."""
        self._hashes = TableHashes()
        self.digest = bytes(HASH_BYTES)
        """A hash of the members that run, each in its epoch and incarnation."""
        self._table: dict[str, Claim] = {}
        self.get: Callable[[str], Claim | None] = self._table.get
        """The claim about a member; the table's own method, since each datagram calls it often."""
        self._gone: dict[str, None] = {}
        """The members in the table that do not run, in the order in which they went."""
        self.recalled: dict[str, Claim] = {}
        """What an earlier run knew of members that are not in the table: of some, that they left.
        """
        self._names: dict[bytes, str] = {}
        """The name that each key had last."""
        self._others: list[Claim] | None = None
        self._failed: list[Claim] | None = None
        self._addresses: frozenset[Address] | None = None
        self._second_addresses: dict[Address, Address] = {}
        self._seconds_of = 0
        """The version of the table that these are of."""
        self.has_seconds = False
        """Whether any member ever had a second address."""
        self._store(self.me)
        self.identity = identity
        self.rumors = Rumors(work)
        self.rtt = RoundTrips(timing)
        self.health = Health(timing)
        self.urgent = False
        """Whether there was urgent news since this was last set to False."""
        self.refused = 0
        """The members that found no room in the table."""
        self.unattributed = 0
        """The accusations that were not signed by a member that we know."""
        self.refutations = 0
        """The accusations that we had to refute."""
        self.refuted_at: int | None = None
        """When we last had to refute an accusation."""
        self._repeat_at = self._lower_health_at = 0
        self._keyed_at = 0
        """The incarnation in which our present key began."""
        self.conflicts = NameConflicts(
            lambda rival: listener.member_changed(NameConflict(self.seen(self.me), rival)),
            patience,
        )
        self._timing = timing
        self._timers = timers.scope(Membership)
        self._known_since: dict[str, int] = {}
        """When each name got the key that it has now."""
        self._unannounced: dict[str, None] = {}
        """The members that had failed or left when we first heard of them: users got no event."""
        self.suspicions = Suspicions(
            timing,
            self._timers,  # one timer per member: it ends a suspicion, or reaps the member
            self.health,
            members=self.__len__,
            others_alive=lambda: any(other.state is State.ALIVE for other in self.others()),
            fail=self._suspicion_expired,
            opened=listener.is_suspected,
        )
        self._tombstones = Tombstones()
        self._refutation_limit = RefutationLimit(timing.probe_interval)

    # Reading.

    def __len__(self) -> int:
        """The number of members that are taken to run, this one included."""
        return len(self._table) - len(self._gone) + (self.me.name in self._gone)

    def not_left(self) -> int:
        """The number of other members in the table that did not leave."""
        gone = [self._table[name] for name in self._gone if name != self.me.name]
        return len(self._table) - 1 - sum(claim.state is State.LEFT for claim in gone)

    def others(self) -> list[Claim]:
        """The other members that are taken to run, in the order in which we first heard of them."""
        if self._others is None:
            self._others = [
                claim
                for claim in self._table.values()
                if claim.name not in self._gone and claim.name != self.me.name
            ]
        return self._others

    def failed(self) -> list[Claim]:
        """The members that are taken for failed."""
        if self._failed is None:
            self._failed = [c for c in self._table.values() if c.state is State.FAILED]
        return self._failed

    def addresses(self) -> frozenset[Address]:
        """The addresses of the others, including those that failed."""
        if self._addresses is None:
            known = [claim.address for claim in (*self.others(), *self.failed())]
            seconds = [self.second_addresses.get(address) for address in known]
            self._addresses = frozenset(known) | frozenset(filter(None, seconds))
        return self._addresses

    @property
    def second_addresses(self) -> dict[Address, Address]:
        """The second address of each member that has one, by its first. Of two members that had one
        address, the one that runs counts.
        """
        if self.has_seconds and self._seconds_of != self.version:
            self._second_addresses, self._seconds_of = {}, self.version
            for claim in sorted(self._table.values(), key=lambda claim: claim.state.running):
                second = second_address(claim.more)
                if second is not None:
                    self._second_addresses[claim.address] = second
        return self._second_addresses

    def claims(self, buckets: list[int] | None = None) -> list[Claim]:
        """The claims in the table: all, or those in these buckets."""
        if buckets is None:
            return list(self._table.values())
        return [claim for claim in self._table.values() if bucket_of(claim.name) in buckets]

    def bucket_hashes(self) -> tuple[bytes, ...]:
        """A hash of each part of the table. They are equal on two members exactly when both see the
        same members running.
        """
        return self._hashes.buckets()

    def members(self) -> tuple[Member, ...]:
        """The table as users see it, by name."""
        return tuple(self.seen(self._table[name]) for name in sorted(self._table))

    def member(self, name: str) -> Member | None:
        """One member as users see it, if it is in the table."""
        return self.seen(self._table[name]) if name in self._table else None

    def seen(self, claim: Claim) -> Member:
        """What users see of the member that a claim is about."""
        rtt = self.rtt.seconds(claim.name)
        return Member(
            name=claim.name,
            id=member_id(claim.key).hex(),
            address=claim.address,
            state=claim.state.name.lower(),
            incarnation=claim.incarnation,
            tags=dict(self.tags.of(claim)),
            rtt=self.vivaldi.estimate(claim.name) if rtt is None else rtt,
            second_address=second_address(claim.more),
        )

    # Applying a claim.

    def apply(self, claim: Claim, now: int, *, hearsay: bool = False) -> None:
        """Accept a claim if it is newer than the one in the table, and its accuser's own."""
        if claim.accuser and not self._attributable(claim, now):
            self.unattributed += 1
            if claim.state is State.SUSPECT and claim.name not in self._table:
                record = claim._replace(state=State.ALIVE, accuser="", refused=False, proof=b"")
                self._add_member(record, now, hearsay=hearsay)  # its own part of the claim is true
        elif claim.name == self.me.name:
            self._apply_to_self(claim, now)
        else:
            if claim.key == self.me.key and claim.state.running and is_copied(claim, self.me):
                self._listener.has_our_key(claim, now)
            other = self._names.get(claim.key, claim.name)
            if other not in (claim.name, self.me.name) and _is_renamed(self._table[other], claim):
                self._drop_name(self._table[other], now)
            known = self._table.get(claim.name)
            if known is None:
                self._add_member(claim, now, hearsay=hearsay)
            elif known.key != claim.key and known.state.running:
                self._dispute_name(known, claim, now)
            elif claim.order > known.order:
                self._update_member(claim, known, now, hearsay=hearsay)
            elif claim.order == known.order and claim.state is State.SUSPECT and not hearsay:
                self._confirm(claim, now)
            elif claim.refused > known.refused and known.state is State.FAILED:
                self._learn_refusal(claim, known, now)

    def _attributable(self, claim: Claim, now: int) -> bool:
        """Whether an accusation is signed by the accuser that it names, and we have known that
        member for a while: otherwise one datagram could bring its own accusers. We answer any
        accusation of ourselves, since others may know the accuser by another key and believe it.
        """
        if claim.name == self.me.name:
            return True
        accuser = self._table.get(claim.accuser)
        if accuser is None or not is_proven(claim, accuser.key):
            return False
        return accuser is self.me or (
            now - self._known_since[accuser.name] >= self._timing.probe_interval
        )

    def _add_member(self, claim: Claim, now: int, *, hearsay: bool) -> None:
        """Apply a claim about a member that is not in the table."""
        if hearsay and not claim.state.running:
            return  # or tables would exchange members that are gone for ever
        if self._has_new_name(claim):
            return
        earlier = self.recalled.get(claim.name)
        if earlier is not None and claim.state is State.LEFT and claim.epoch < earlier.epoch:
            return  # it has returned since
        last = self._tombstones.of(claim)
        if last is not None and claim.order[:2] <= last:
            # An old claim. But if the member still runs in that incarnation, because it never heard
            # that it was accused, it can show so by an answer.
            if claim.order[:2] == last and claim.state.running and not hearsay:
                self._listener.is_contested(claim, claim, now)
            return
        if not self._make_room():
            return
        if claim.state is State.FAILED:
            self._apply_failed(claim, None, now)
        else:
            self._accept(claim, None, now, spread=not hearsay)

    def _update_member(self, claim: Claim, known: Claim, now: int, *, hearsay: bool) -> None:
        """Apply a claim that is newer than the `known` one."""
        if known.key != claim.key and self._has_new_name(claim):
            return
        if claim.state is State.LEFT and claim.accuser and known.state not in _GIVEN_UP:
            return  # a member that is alive here cannot be made to leave
        if claim.state is State.FAILED:
            if not hearsay:
                self._apply_failed(claim, known, now)
                return
            if not known.state.running:
                return
            if known.state is State.SUSPECT and claim.order[:2] == known.order[:2]:
                return
            claim = claim._replace(state=State.SUSPECT)
        self._accept(claim, known, now, spread=not hearsay or claim.state in _PASSED_ON)

    def _apply_failed(self, claim: Claim, known: Claim | None, now: int) -> None:
        """Apply a claim that a member has failed, in an epoch and incarnation in which it has not
        failed here. It counts as an accusation, until enough others accuse the member too.
        """
        if self._timing.verdicts > 1:
            accusation = claim._replace(state=State.SUSPECT)
            if known is None or accusation.order > known.order:
                self._accept(accusation, known, now, spread=True)
            else:
                self._confirm(accusation, now)
            if not self.suspicions.add_verdict(claim):
                return
            known = self._table[claim.name]
        self._fail(claim, known, now)

    def _dispute_name(self, known: Claim, claim: Claim, now: int) -> None:
        """Another key claims the name of a member that runs. The name stays with that member as
        long as it does, so it is asked at its address if the newcomer started later.
        """
        self.conflicts.count += 1
        if claim.state.running and claim.epoch > known.epoch:
            self._listener.is_contested(known, claim, now)

    def replace_member(self, known: Claim, successor: Claim, now: int) -> None:
        """Another boot answers at the address of a `known` member, under its name; or a member that
        we had forgotten answers, and is its own successor. Accept it, unless the table has changed
        since we asked.
        """
        current = self._table.get(known.name)
        if current == known or (current is None and known == successor and self._make_room()):
            self._accept(successor, current, now, spread=True)

    def _accept(self, claim: Claim, known: Claim | None, now: int, *, spread: bool) -> None:
        """Put a claim into the table, with all that follows: news, timers, and users' events."""
        if known is None or known.key != claim.key:
            self._known_since[claim.name] = now
        self._store(claim)
        self.tags.update(known, claim)
        if spread:
            self.rumors.spread(claim.name, encode_claim(claim))
            self.urgent = self.urgent or known is not None
        self._start_timers(claim, now)
        self._emit_event(known, claim)
        if claim.state is State.LEFT:
            self._listener.has_left(claim)

    def _store(self, claim: Claim) -> None:
        known = self._table.get(claim.name)
        self.has_seconds = self.has_seconds or second_address(claim.more) is not None
        self.digest = self._hashes.replace(known, claim)
        self._table[claim.name] = claim
        if known is None and self.recalled:
            self.recalled.pop(claim.name, None)
        if known is None or known.key != claim.key:
            self._forget_key(known)
            self._names[claim.key] = claim.name
        if claim.state.running:
            self._gone.pop(claim.name, None)
        else:
            self._gone.setdefault(claim.name)
        self._changed()

    def _forget_key(self, gone: Claim | None) -> None:
        if gone is not None and self._names.get(gone.key) == gone.name:
            del self._names[gone.key]

    def _has_new_name(self, claim: Claim) -> bool:
        """Whether the process that a claim is about is known here by a later name."""
        known = self._table.get(self._names.get(claim.key, ""))
        return known is not None and _is_renamed(claim, known)

    def _drop_name(self, former: Claim, now: int) -> None:
        """A process goes on under another name: to users, the member of this name has left, and the
        name is free at once.
        """
        gone = former._replace(state=State.LEFT)
        self._store(gone)
        self.rumors.drop(gone.name)
        if former.name != self.me.name:
            self._start_timers(gone, now)
            self._emit_event(former, gone)
        self._timers.stop(("member", gone.name))
        self._forget(gone)

    def _changed(self) -> None:
        self.version += 1
        self._work |= OF_MEMBERS
        self._others = self._failed = self._addresses = None

    def _start_timers(self, claim: Claim, now: int) -> None:
        """A suspect fails when its time is up, and a member that is gone is forgotten after
        `reap_after`.
        """
        self.suspicions.close(claim, now)
        if claim.state is State.SUSPECT:
            self.suspicions.open(claim, self.rtt.seconds(claim.name), now)
        elif claim.state.running:
            self._timers.stop(("member", claim.name))
        else:
            reap_at = now + self._timing.reap_after
            self._timers.set(("member", claim.name), reap_at, lambda _: self._forget(claim))

    def _emit_event(self, known: Claim | None, claim: Claim) -> None:
        if claim.name in self._unannounced:
            known = None
        kind = event_of(known, claim)
        if claim.state.running:
            self._unannounced.pop(claim.name, None)
        elif known is None:
            self._unannounced[claim.name] = None
        if kind is not None:
            self._listener.member_changed(kind(self.seen(claim)))

    def learn_tags(self, name: str, tags: TagPairs) -> None:
        """Take in large tags that another member sent, if they are the ones that are missing."""
        if self.tags.learn(name, tags):
            self._listener.member_changed(MemberUpdated(self.seen(self._table[name])))

    # Accusations.

    def accuse(self, suspect: Claim, now: int, *, refused: bool) -> None:
        """Suspect a member that did not answer us in this epoch and incarnation; `refused` if its
        host refused our probe.
        """
        accused = suspect._replace(state=State.SUSPECT, accuser=self.me.name, refused=refused)
        self.apply(self.identity.accused(accused), now)

    def apply_testimony(
        self, suspect: Claim, witness: str, proof: bytes, now: int, *, refused: bool
    ) -> None:
        """Apply the accusation of a witness, which got no answer either; it signed the `proof`."""
        accused = suspect._replace(
            state=State.SUSPECT, accuser=witness, refused=refused, proof=proof
        )
        self.apply(accused, now)

    def sign_testimony(self, suspect: Claim, *, refused: bool) -> bytes:
        """Our signature under an accusation, for the member that asked us to probe the suspect."""
        accused = suspect._replace(state=State.SUSPECT, accuser=self.me.name, refused=refused)
        return self.identity.accused(accused).proof

    def _confirm(self, claim: Claim, now: int) -> None:
        """Apply the accusation of a suspect by a further member."""
        if self.suspicions.confirm(claim, now):
            self.rumors.add(claim.name, claim.accuser, encode_claim(claim))

    def _suspicion_expired(self, name: str, now: int) -> None:
        """A suspect did not refute in time: it has failed, by our verdict."""
        known, suspicion = self._table[name], self.suspicions.get(name)
        refused = suspicion is not None and suspicion.refused(self.me.name)
        self._fail(self._verdict(known, refused=refused), known, now)

    def _verdict(self, known: Claim, *, refused: bool) -> Claim:
        """Our word that a member has failed; `refused` if its host refused our own probe."""
        failed = known._replace(state=State.FAILED, accuser=self.me.name, refused=refused)
        return self.identity.accused(failed)

    def _fail(self, claim: Claim, known: Claim | None, now: int) -> None:
        """Accept that a member has failed, and pass on enough accusations for others to believe
        it.
        """
        suspicion = self.suspicions.get(claim.name)
        self._accept(claim, known, now, spread=True)
        if suspicion is not None and self._timing.verdicts > 1:
            for accusation in [*suspicion.accusers.values()][: self._timing.verdicts]:
                self.rumors.add(claim.name, accusation.accuser, encode_claim(accusation))
            if suspicion.refused(self.me.name) and not claim.refused:
                self._replace_verdict(self._verdict(claim, refused=True), now)

    def _learn_refusal(self, claim: Claim, known: Claim, now: int) -> None:
        """The host of a member that has failed here refused an accuser."""
        if claim.order[:2] != known.order[:2]:
            return  # that was another boot, or the member has refuted since
        if claim.state is State.FAILED:
            self._replace_verdict(claim, now)
        elif claim.accuser == self.me.name:  # any other gives its verdict itself
            self._replace_verdict(self._verdict(known, refused=True), now)

    def _replace_verdict(self, verdict: Claim, now: int) -> None:
        """Keep the verdict of a member that was refused in place of one that was not, and pass it
        on: the quorum view of every member needs it.
        """
        self._store(verdict)
        self._start_timers(verdict, now)
        self.rumors.add(verdict.name, verdict.accuser, encode_claim(verdict))
        self._work.add("quorum")

    def absent(self) -> list[Claim]:
        """The members that an earlier run knew and that did not leave, as far as is known."""
        return [claim for claim in self.recalled.values() if claim.state is not State.LEFT]

    def force_leave(self, name: str, now: int) -> bool:
        """Declare that a suspected, failed or absent member has left, which only that member can
        refute. False if there is no such member.
        """
        known = self._table.get(name)
        candidates = self.absent() if known is None else [known] * (known.state in _GIVEN_UP)
        given_up = next((claim for claim in candidates if claim.name == name), None)
        if given_up is None:
            return False
        self._send_away(given_up, known, now)
        return True

    def expel(self, claim: Claim, now: int) -> None:
        """Take a listed or absent member for departed, which has to show a valid secret to come
        back.
        """
        if claim.state is not State.LEFT:
            self._send_away(claim, self._table.get(claim.name), now)

    def _send_away(self, member: Claim, known: Claim | None, now: int) -> None:
        gone = member._replace(state=State.LEFT, accuser=self.me.name, refused=False)
        self._accept(self.identity.accused(gone), known, now, spread=True)

    # Ourselves.

    def leave(self, *, has_unsent: bool = False) -> None:
        """Announce that this member leaves, and whether others may lack some of its data.

        The member refutes nothing after that.
        """
        self._declare(self.me._replace(state=State.LEFT, more=self.me.more + UNSENT * has_unsent))

    def move(self, address: Address) -> None:
        """Announce a new address of ours."""
        if self.me.state is State.ALIVE and self.me.incarnation < U64:
            incarnation = self.me.incarnation + 1
            self._declare(self.me._replace(address=address, incarnation=incarnation))

    def rekey(self, more: bytes) -> None:
        """Announce another public key of ours, which is in `more`."""
        if self.me.state is State.ALIVE and self.me.incarnation < U64 and more != self.me.more:
            self._declare(self.me._replace(more=more, incarnation=self.me.incarnation + 1))

    def retag(self, tags: TagPairs) -> None:
        """Announce new tags of ours."""
        if self.me.incarnation < U64:
            riding, tags_hash = self.tags.carried(self.me.name, tags)
            tagged = self.me._replace(tags=riding, tags_hash=tags_hash)
            self._declare(tagged._replace(incarnation=self.me.incarnation + 1))

    def rename(self, name: str, now: int, identity: Identity | None = None) -> None:
        """Go on under another name, in the next epoch: by that and our key, other members know that
        we are no further member. With another `identity`, we are one.
        """
        former, tags = self.me, self.tags.of(self.me)
        self._timers.stop("refute")
        self._drop_name(former, now)
        riding, tags_hash = self.tags.carried(name, tags)
        me = former._replace(name=name, epoch=former.epoch + 1, incarnation=0)
        if identity is not None:
            # The former key belongs to the original member, whose epoch may be lower than ours.
            self._tombstones.discard(former)
            self.identity, me = identity, me._replace(key=identity.key)
        self._declare(me._replace(tags=riding, tags_hash=tags_hash))

    def _apply_to_self(self, claim: Claim, now: int) -> None:
        """Apply a claim about our own name, by the first row that fits:

        | key     | claim                       | meaning                      | reaction          |
        | ------- | --------------------------- | ---------------------------- | ----------------- |
        | another | running, at another address | another process has our name | give way, or tell |
        | any     | not newer than our own      | old news                     | repeat our own    |
        | any     | with the greatest number    | no claim can outrank it      | count a conflict  |
        | ours    | in our epoch, not alive     | an accusation                | refute            |
        | ours    | in our epoch, alive         | not by this process          | none              |
        | ours    | running, at another address | another process has our key, | none more         |
        |         |                             | or had it: it is asked       |                   |
        | any     | any other                   | an earlier process here; the | go above its      |
        |         |                             | clock has gone back since    | epoch             |

        Once we leave, we only report conflicts. The last row holds for another key only up to
        `EPOCH_MAX`.
        """
        me = self.me
        same_key = claim.key == me.key
        elsewhere = claim.state.running and claim.address != me.address
        if elsewhere and is_copied(claim, me):
            self._listener.has_our_key(claim, now)
        if elsewhere and not same_key:
            if not self._listener.has_rival(claim, now):
                self.conflicts.add_rival(claim.address, now)  # neither of us can settle that
        elif claim.order <= me.order:
            self._repeat_own_claim(claim, now)
            gone = not claim.state.running and same_key and claim.epoch == me.epoch
            if gone and me.state is State.ALIVE and claim.incarnation >= self._keyed_at:
                # Nobody has heard our refutation: see `more_after_failure`.
                self.rekey(self._listener.more_after_failure(now))
        elif max(claim.order) >= U64 - 1:
            self.conflicts.count += 1
        elif same_key and claim.epoch == me.epoch:
            if claim.state is not State.ALIVE and me.state is not State.LEFT:
                self._refute(claim, now)
        elif me.state is State.ALIVE and not elsewhere and (same_key or claim.epoch < EPOCH_MAX):
            # Two copies may both go above a third one, and have to differ.
            above = 1 + int.from_bytes(me.more[:1], "big")
            more = self._listener.more_after_failure(now) if same_key else me.more
            self._declare(me._replace(epoch=claim.epoch + above, more=more))

    def _repeat_own_claim(self, claim: Claim, now: int) -> None:
        """Spread our own claim again if a member still believes an earlier epoch or incarnation;
        not each time, since slow networks deliver old news late.
        """
        me = self.me
        outdated = claim.order[:2] < me.order[:2] and me.state is State.ALIVE
        if outdated and now >= self._repeat_at:
            self._repeat_at = now + self._timing.probe_interval
            self.rumors.spread(me.name, encode_claim(me))

    def _refute(self, claim: Claim, now: int) -> None:
        """Raise our incarnation above that of an accusation, now or when the rate limit allows."""
        due = self._refutation_limit.due(now)
        if due > now:
            self._timers.set("refute", due, partial(self._apply_to_self, claim))
            return
        gone = not claim.state.running
        more = self._listener.more_after_failure(now) if gone else self.me.more
        self._declare(self.me._replace(more=more, incarnation=claim.incarnation + 1))
        self.refutations += 1
        self.refuted_at = now
        accuser = self._table.get(claim.accuser)
        if accuser is not None and is_proven(claim, accuser.key) and now >= self._lower_health_at:
            # Once per interval, since many members accuse us of the same silence.
            self._lower_health_at = now + self._timing.probe_interval
            self.health.worse()

    def _declare(self, me: Claim) -> None:
        """Sign a new claim about ourselves, and spread it at once."""
        if me.more != self.me.more:
            self._keyed_at = me.incarnation
        me = self.me = self.identity.signed(me)
        self._store(me)
        self.rumors.spread(me.name, encode_claim(me))
        self.urgent = True

    # Forgetting.

    def _make_room(self) -> bool:
        """Ensure that the table has room for one more member: forget the one that has been gone for
        longest if it is full. False, and counted, if no member is gone.
        """
        if len(self._table) < MAX_MEMBERS:
            return True
        gone = next((name for name in self._gone if name != self.me.name), None)
        if gone is None:
            self.refused += 1
            return False
        self._timers.stop(("member", gone))
        self._forget(self._table[gone])
        return True

    def _forget(self, gone: Claim) -> None:
        """Drop a member that does not run, unless a newer claim has come; keep its tombstone."""
        if self._table.get(gone.name) == gone:
            del self._table[gone.name], self._gone[gone.name]
            self._forget_key(gone)
            self._changed()
            self._known_since.pop(gone.name, None)  # we never met ourselves
            self._unannounced.pop(gone.name, None)
            self.rtt.forget(gone.name)
            self.tags.forget(gone.name)
            self._tombstones.keep(gone)
            self._listener.is_forgotten(gone.name)

    # Invariants.

    def check(self) -> None:
        self._check_table()
        assert self._table[self.me.name] == self.me, "our own record is out of step"
        assert self.me.state in (State.ALIVE, State.LEFT), (
            f"we believe of ourselves that we are {self.me.state}"
        )
        assert len(self._table) <= MAX_MEMBERS, "too many members"
        suspects = [name for name, c in self._table.items() if c.state is State.SUSPECT]
        self.suspicions.check(suspects, waiting=self.me.state is not State.LEFT)

    def _check_table(self) -> None:
        others, failed = self.others(), self.failed()
        self._others = self._failed = self._addresses = None
        assert others == self.others(), "the running members are out of step with the table"
        assert failed == self.failed(), "the failed members are out of step with the table"
        gone = sorted(name for name, claim in self._table.items() if not claim.state.running)
        assert gone == sorted(self._gone), "the members gone are out of step with the table"
        assert len(self) == len(others) + 1, "the number of members is out of step with the table"
        for name, claim in self._table.items():
            assert name == claim.name, f"{claim} is filed under {name}"
        for key, name in self._names.items():
            assert self._table[name].key == key, f"{name} is filed under a key of another member"
        self._hashes.check(self._table.values())


def _is_renamed(former: Claim, claim: Claim) -> bool:
    """Whether two claims are about one boot, which had the name of `former` first."""
    same = former.key == claim.key and former.name != claim.name
    return same and 0 < claim.epoch - former.epoch < RENAMED_WITHIN
