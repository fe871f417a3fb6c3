"""Tells a starting member which members are missing.

The member table that a joining member receives has only running members. A new member must also
know the members that failed before it joined: they count toward a majority, shards wait for them,
and an operator must be able to force them to leave. The list of missing members also includes those
that left with a data directory, because an erasure of data must wait for them.

Each admission has a hash of its sender's list. The new member fetches each distinct list once,
before it reports that it is ready.

The fetched claims join the claims saved by an earlier run in `Membership.restored_claims`. They are
not added to the member table, so a stale list never gets a running member declared failed.

A missing member is forgotten after `Timing.reap_after`. The time that has passed is in the list and
on the disk. Otherwise, workers that restart every hour would wait for a lost host forever.
"""

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import msgpack

from coterie.gossip.member import LEFT, MAX_MEMBERS, Claim
from coterie.gossip.members.quorum import Quorum
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.persistence import MISSING_AGES_KEY, Persistence
from coterie.gossip.replication.absences import Absences
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import decode_claim, encode_claim
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.fields import blob, integer, u64
from coterie.gossip.wire.messages import HASH_BYTES
from coterie.gossip.wire.rpc_kinds import RpcKind

FETCH_TIMEOUT_NS = 5 * SECOND
"""How long to wait for a list that makes no progress, before asking the next member."""

MAX_FETCH_NS = 60 * SECOND

SAVE_INTERVAL_NS = 20 * SECOND
"""Interval between saves of the timed records while a member is missing, even without a write."""

SAVE_TIMER = ("save",)
"""The key of that timer. The keys of the other timers are the names of members."""


class MissingMember(NamedTuple):
    """An entry of the list. The field order is part of the wire format."""

    claim: Claim
    is_expected: bool
    """Whether the member counts toward a majority, unless the setting `expected` decides."""
    remaining: int
    """The nanoseconds after which the sender forgets the member."""


class MissingMembers:
    """Serves this member's list, fetches other lists, and expires the claims outside the table.

    Args:
        awaited_by_shards: Returns the names of the absent members for which shards are waiting.
    """

    def __init__(
        self,
        shared: PeerContext,
        *,
        rpc: Rpc,
        quorum: Quorum,
        persistence: Persistence,
        awaited_by_shards: Callable[[], Collection[str]],
        absences: Absences,
        drops: Counter[str],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(MissingMembers)
        self._rpc = rpc
        self._quorum = quorum
        self._persistence = persistence
        self._awaited_by_shards = awaited_by_shards
        self._absences = absences
        self._drops = drops
        self._fetched: set[bytes] = set()
        """The hashes of the lists that have arrived."""
        self._sources: dict[bytes, list[str]] = {}
        """The members that have each list that is being fetched, by hash. The first was asked."""
        self._expired: list[Claim] = []
        """The restored claims that have expired, but are still on the disk."""
        self._started_at = 0
        self.on_earlier_failure: Callable[[Claim], None] = lambda _: None
        """Called with each fetched claim whose member was missing before this member started."""
        rpc.handlers[RpcKind.MISSING_MEMBERS] = self._on_request

    def start(self, now: int, downtime: int | None) -> None:
        """Schedule the expiry of the claims that the previous run persisted."""
        self._started_at = now
        ages = self._persistence.open_ages(MISSING_AGES_KEY, self._ages, downtime)
        for claim in self._membership.restored_claims.values():
            self._expire_after(claim, now - ages.get(_age_key(claim), 0), is_learned=False)

    def _expire_after(self, claim: Claim, since: int, *, is_learned: bool) -> None:
        """Forget the restored `claim` once its member has been missing for `Timing.reap_after`."""
        # An observer is forgotten sooner, so a list does not tell how long it has been missing.
        if not claim.is_observer:
            self._membership.missing_since[claim.name] = since
        expire = partial(self._expire, claim.name, is_learned=is_learned)
        self._timers.set(claim.name, since + self._shared.timing.reap_after, expire)

    def _expire(self, name: str, _: int, *, is_learned: bool) -> None:
        self._membership.missing_since.pop(name, None)
        claim = self._membership.restored_claims.pop(name, None)
        if claim is None:
            return
        self._quorum.forget(name)
        if is_learned or claim.state is LEFT:
            self._persistence.forget(name)
        else:
            # The address of a member that this member has met stays useful for joining.
            self._expired.append(claim)

    def _ages(self, now: int) -> dict[str, int]:
        """Return for how long each member has been missing."""
        membership = self._membership
        reap_after = self._shared.timing.reap_after
        ages = dict.fromkeys(map(_age_key, self._expired), reap_after)
        for claim in (*membership.failed(), *membership.absent()):
            # A claim without a timer must not count as expired.
            if remaining := self._remaining(claim, now):
                ages[_age_key(claim)] = reap_after - remaining
        return ages

    def _remaining(self, claim: Claim, now: int) -> int:
        """Return the time until this member forgets `claim`."""
        expires_at = self._membership.reap_time(claim.name) or self._timers.deadline(claim.name)
        return max(0, (expires_at or now) - now)

    def schedule_save(self, now: int) -> None:
        """Save the timed records periodically, for as long as a member is missing."""
        is_any_missing = self._membership.failed() or self._membership.absent()
        if is_any_missing and self._persistence.is_durable and SAVE_TIMER not in self._timers:
            self._timers.set(SAVE_TIMER, now + SAVE_INTERVAL_NS, self._save)

    def _save(self, now: int) -> None:
        self._persistence.save_timed_records(now)
        self.schedule_save(now)

    # Serving the list.

    def _claims(self) -> list[Claim]:
        membership = self._membership
        with_disk = (directory.name for directory in self._absences.directories())
        awaited = map(membership.last_claim, sorted({*self._awaited_by_shards(), *with_disk}))
        left = [claim for claim in awaited if claim is not None and claim.state is LEFT]
        return sorted((*membership.failed(), *membership.absent(), *left), key=lambda c: c.name)

    def _is_expected(self, claim: Claim) -> bool:
        # After all full members have exited, no majority can confirm that. An observer therefore
        # takes a closed port, which `claim.refused` reports, as proof.
        has_exited = claim.refused and self._membership.me.is_observer
        return self._quorum.expects(claim.name) and not has_exited

    def hash(self) -> bytes:
        """Return a hash of the list of missing members, or b"" if no member is missing."""
        entries = [(c.name, c.epoch, self._is_expected(c)) for c in self._claims()]
        return blake2b(msgpack.packb(entries), digest_size=HASH_BYTES).digest() if entries else b""

    def _on_request(
        self, _from: Claim, _body: bytes, _due: int, respond: Responder, now: int
    ) -> None:
        entries = []
        for claim in self._claims():
            is_expected = self._is_expected(claim)
            remaining = self._remaining(claim, now)
            entries.append((encode_claim(claim), int(is_expected), remaining))
        respond(msgpack.packb(entries), now)

    # Fetching lists.

    def fetch(self, source: Claim, list_hash: bytes, now: int) -> None:
        """Request the list with the hash `list_hash` from `source`, unless it is known already."""
        if not list_hash or list_hash in self._fetched or len(self._fetched) >= MAX_MEMBERS:
            return
        sources = self._sources.setdefault(list_hash, [])
        if source.name not in sources:
            sources.append(source.name)
            if len(sources) == 1:
                self._request(list_hash, now)

    def _request(self, list_hash: bytes, now: int) -> None:
        """Ask the first source that is still running, or give the list up if there is none."""
        sources = self._sources[list_hash]
        while sources:
            source = self._membership.get(sources[0])
            # After a name conflict, this member may have the name that the source had.
            if source and source.state.running and source.name != self._membership.me.name:
                on_response = partial(self._on_response, list_hash)
                deadline = now + FETCH_TIMEOUT_NS
                max_deadline = now + MAX_FETCH_NS
                self._rpc.call(
                    source, RpcKind.MISSING_MEMBERS, b"", deadline, now, on_response, max_deadline
                )
                return
            del sources[0]
        del self._sources[list_hash]

    def wait_reason(self) -> str | None:
        """Return which list this member is waiting for, or None if all lists have arrived."""
        for sources in self._sources.values():
            return f"{sources[0]} has not reported the missing members yet"
        return None

    def _on_response(self, list_hash: bytes, body: bytes | None, now: int) -> None:
        if body is None:
            sources = self._sources[list_hash]
            sources.append(sources.pop(0))
            self._request(list_hash, now)
            return
        del self._sources[list_hash]
        self._fetched.add(list_hash)
        try:
            members = _parse(body)
        except ValueError, Dropped:
            self._drops["malformed"] += 1
            return
        for member in members:
            self._learn(member, now)

    def _learn(self, member: MissingMember, now: int) -> None:
        claim = member.claim
        age = max(0, self._shared.timing.reap_after - member.remaining)
        if now - age < self._started_at:
            self.on_earlier_failure(claim)
        if not self._membership.restore(claim):
            return
        self._expire_after(claim, now - age, is_learned=True)
        if claim.state is LEFT:
            self._quorum.forget(claim.name)
            self._persistence.save_departure(claim)
        elif member.is_expected or self._quorum.expects(claim.name):
            self._quorum.remember(claim.name, now)
            self._persistence.save_member(claim)


def _age_key(claim: Claim) -> str:
    """Return a key that changes if the member has been back since `claim`."""
    return f"{claim.epoch} {claim.incarnation} {claim.name}"


def _parse(body: bytes) -> list[MissingMember]:
    """Parse a list. Raise `ValueError` or `Dropped` if the list is malformed."""
    entries = msgpack.unpackb(body)
    # The member table and the restored claims of the sender each have at most `MAX_MEMBERS`.
    if type(entries) is not list or len(entries) > 2 * MAX_MEMBERS:
        raise ValueError("expected an array of members")
    field_count = len(MissingMember._fields)
    if not all(type(entry) is list and len(entry) >= field_count for entry in entries):
        raise ValueError("expected an array for each member")
    return [
        MissingMember(decode_claim(blob(claim)), bool(integer(1)(is_expected)), u64(remaining))
        for claim, is_expected, remaining, *_ in entries
    ]
