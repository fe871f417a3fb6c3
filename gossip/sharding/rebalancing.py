"""Manages this member's shard replicas: catch-up, repair, and removal after handoff.

* **Catch-up.** A holder of a shard fetches what its replica is missing from all other members. Once
  every member reports having nothing more, the replica is *complete*. Only a complete replica may
  report that an entry does not exist. Catch-up starts promptly if the shard is under-replicated,
  and otherwise after a delay, so that short-lived processes and brief absences move no data.
* **Handoff.** A member that no longer holds a shard drops its replica once all holders confirm that
  they have all its data. A confirmation counts only if the holder's replica is complete and is not
  being handed off itself, so two members never rely on each other, even if their member tables
  disagree. Until it is dropped, the replica continues to serve reads and writes.
* **Bootstrap.** If no complete replica exists, a replica can become complete only if its member is
  ready and no member that had replicas is missing. A replica that became complete while its member
  was alone must catch up again when the member meets another.
* **Repair.** Complete replicas are compared after changes.

All of this happens in *rounds*. A round sends each member a single request covering all relevant
shards, and then transfers the missing data in both directions, in bounded steps.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from typing import Any, NamedTuple

import msgpack

from coterie.crdt import CrdtError, HybridClock
from coterie.crdt.shard import CONTEXT_RECORD_KEY, Shard, decode_summary
from coterie.crdt.values import pack
from coterie.gossip.member import Claim, has_disk
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.timing import MILLISECOND, SECOND

from .placement import SHARDS, Placement, ShardStatus, bit_positions

SHARD_RPC_KIND = 2
"""The RPC kind of all sharding requests."""


class RoundRequest(IntEnum):
    """The request types used by rounds. `coordinator.py` defines the remaining types."""

    COMPARE = 1
    """Compare the receiver's replicas with the sender's."""
    FETCH = 2
    """Return the data that the sender is missing."""
    PUSH = 3
    """Merge the enclosed data, which the receiver is missing."""


COMPLETE, WAS_COMPLETE, HAS_MORE, HAS_ALL, HANDING_OFF = 1, 2, 4, 8, 16
"""Flags that describe a member's replica. `HAS_MORE` and `HAS_ALL` are relative to the requester's
replica.
"""

ROUND_INTERVAL_NS = 400 * MILLISECOND
"""Interval between rounds that transfer nothing."""

HANDOFF_ROUND_DELAY_NS = 20 * MILLISECOND
"""Delay from a placement change to the next round while a member is leaving. The delay coalesces
changes that arrive together.
"""

RECOVERY_DELAY_NS = SECOND
"""How long a member must have been a holder before it restores an under-replicated shard."""

REPAIR_DELAY_NS = 2 * SECOND
"""Delay from a change until complete replicas are compared."""

MAX_BLOCKED_BACKOFF_NS = 30 * SECOND
"""Maximum backoff between requests about replicas that are blocked on a missing member."""

SHARD_RPC_TIMEOUT_NS = 2 * SECOND
"""Minimum time that a round waits for a response."""

MAX_TRANSFER_NS = 120 * SECOND
"""Maximum duration of a transfer that keeps making progress."""

MAX_TRANSFER_BYTES = 256 * 1024
"""Approximate limit on the bytes transferred by a single RPC, a few milliseconds of work."""

MAX_TRANSFER_SHARDS = 64

MALFORMED_ERRORS = ValueError, TypeError, KeyError, IndexError, AttributeError, CrdtError
"""The exceptions that handling a malformed message can raise."""

COMPLETE_MARKER_KEY = b"w"
"""Key of the persisted record that marks a replica as complete. Leaf keys begin with byte 2."""

STATUS_GC_INTERVAL_NS = 60 * SECOND
"""Interval between checks for members that are permanently gone."""

TOMBSTONE_RETENTION_NS = 15 * SECOND
"""How long tombstones are retained. This is longer than any request can last."""


@dataclass(slots=True, eq=False)
class ShardReplica:
    """This member's replica of a shard."""

    shard: Shard
    is_complete: bool = False
    was_complete: bool = False
    """Whether the replica was ever complete, even before a restart. If so, it needs only recent
    changes.
    """
    completed_alone: bool = False
    """Whether the replica is complete only because there were no other members."""
    is_handing_off: bool = False
    """Whether the replica is being handed off, because this member is no longer a holder."""
    holder_since: int = 0
    """When this member became a holder."""
    version: int = 0
    last_match: tuple[int, bytes] = -1, b""
    """The version at which all complete replicas matched, and the participant hash at the time."""
    compare_at: int = 0
    deferral: tuple[int, bytes] = 0, b""
    """The time until which catch-up is deferred, and the `ShardReplicas._membership_key` for which
    this deferral is valid.
    """
    is_blocked: bool = False
    """Whether the replica is waiting for a missing member."""
    measured: tuple[int, int, int] = -1, 0, 0
    """The cached result of `measure`, preceded by the version it applies to."""

    def measure(self) -> tuple[int, int]:
        """Return the number of entries and their total size in bytes."""
        if self.measured[0] != self.version:
            sizes = [len(key) + len(pack(value)) for key, value in self.shard.leaves()]
            self.measured = self.version, len(sizes), sum(sizes)
        return self.measured[1:]


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardsView:
    """The state of the shards of all sharded maps, as seen by one member."""

    copies: int
    """The replication factor: how many replicas each shard should have."""
    held: int
    """The number of shards for which this member has a complete replica."""
    entries: int
    """The number of entries in this member's complete replicas."""
    bytes: int
    """The size of the entries in this member's complete replicas."""
    lacking: int
    """The number of under-replicated shards in the cluster: shards with a holder that is suspected
    or has no complete replica yet.
    """
    moving: int
    """The number of shards this member is receiving or handing off."""


class ReplicaReport(NamedTuple):
    """Another member's report about its replica of a shard."""

    flags: int
    seen: bytes
    """The replica's causal context, if the replica is missing local updates."""


@dataclass(slots=True, eq=False)
class Round:
    """The comparison requests in flight."""

    asked: dict[int, list[str]]
    """The members queried about each shard."""
    versions: dict[int, int]
    until: int
    """When the round is abandoned, in case a malformed response keeps it from finishing."""
    pending_responses: int = 0
    """The number of members that have not responded yet."""
    has_missing_members: bool = False
    """Whether any responder reported a missing member or a different set of participants."""
    reports: dict[int, dict[str, ReplicaReport]] = field(default_factory=dict)


class Move(NamedTuple):
    """A pending transfer of a shard's missing data to or from member `name`."""

    name: str
    shard: int
    seen: bytes | None
    """The member's causal context for a push, or None for a fetch."""


class ShardReplicas:
    """The shard replicas stored on this member.

    Args:
        save: Persists a record, or deletes it if the value is None.
    """

    def __init__(
        self,
        shared: PeerContext,
        placement: Placement,
        calls: Rpc,
        replica: str,
        clock: HybridClock,
        *,
        save: Callable[[bytes, bytes | None], None],
        drops: Counter[str],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(ShardReplicas)
        self._move_after = shared.timing.move_after
        self._calls = calls
        self._replica = replica
        self._replicas_created = 0
        """The number of replicas this process has created."""
        self._clock = clock
        self._save = save
        self._has_disk = has_disk(shared.membership.me.extensions)
        self._drops = drops
        calls.handlers[SHARD_RPC_KIND] = self._on_request
        self.placement = placement
        self.copies: dict[int, ShardReplica] = {}
        self.requests: dict[int, Callable[[Claim, list[Any], int, Responder, int], None]] = {}
        """The handlers for request types that are not part of a round."""
        self.settings = 2, 1.0
        """The configured replication factor and this member's weight."""
        self._is_leaving = False
        self._on_handed_off: Callable[[int], None] | None = None
        """Called when a leaving member has finished handing off its replicas."""
        self._round: Round | None = None
        self._moves: deque[Move] = deque()
        self._retry = 0, 0, ROUND_INTERVAL_NS
        """The next retry time for blocked replicas, `placement.changes` at the last retry, and the
        next backoff.
        """
        self._is_moving = False
        self._moves_until = 0
        """When to stop waiting for the response to the current transfer."""
        self._next_gc_at = 0
        self._is_published = False

    # Participation.

    @property
    def is_used(self) -> bool:
        """Whether this member participates in sharding."""
        return self._is_published

    def use(self, now: int) -> None:
        """Start participating in sharding, if this member does not already."""
        if not self._is_published:
            self._is_published = True
            self._publish()
            self._timers.set("shards", now, self._begin_round)

    def run_pending(self, now: int) -> None:
        """React to a change in the announced statuses or the member table."""
        if not self._is_published and self.placement.is_used and self._shared.readiness.ready:
            self.use(now)
        if self._is_published and self.placement.refresh():
            status = self.placement.statuses.get(self._membership.me.name)
            # This member was renamed, or another member deleted its status.
            if status is None or status != self._status():
                self._publish()
            # A leaving member is waiting for the handoff, so start the next round early.
            if any(status.is_leaving for status in self.placement.statuses.values()):
                self._timers.set("shards", now + HANDOFF_ROUND_DELAY_NS, self._begin_round)

    def _status(self) -> ShardStatus:
        complete = sum(
            1 << shard_id for shard_id, replica in self.copies.items() if replica.is_complete
        )
        return ShardStatus(self._membership.me.epoch, *self.settings, self._is_leaving, complete)

    def _publish(self) -> None:
        self.placement.publish(self._status())
        self.placement.refresh()

    def leave(self, now: int, deadline: int, on_done: Callable[[int], None]) -> None:
        """Hand off all replicas, and call `on_done` when finished or at `deadline`."""
        is_last = not self._membership.others() and not self.placement.missing()
        if not self.copies or is_last:
            on_done(now)
            return
        self._is_leaving, self._on_handed_off = True, on_done
        self._publish()
        self._timers.set("handoff deadline", deadline, self._finish_handoff)
        self._timers.set("shards", now, self._begin_round)

    def _finish_handoff(self, now: int) -> None:
        on_done, self._on_handed_off = self._on_handed_off, None
        self._timers.stop("handoff deadline")
        if any(self._is_last_replica(shard_id) for shard_id in self.copies):
            self._shared.warnings.warn("last holder", now)
        if on_done is not None:
            on_done(now)

    def _is_last_replica(self, shard_id: int) -> bool:
        """Return whether this member has the only replica that keeps a shard's entries
        reachable.
        """
        me, complete = self._membership.me.name, self.placement.complete_replica_members(shard_id)
        return self.copies[shard_id].measure()[0] > 0 and not any(name != me for name in complete)

    @property
    def size(self) -> int:
        """The total size in bytes of the entries in all local replicas."""
        return sum(replica.measure()[1] for replica in self.copies.values())

    def is_fully_replicated(self) -> bool:
        """Return whether every shard has enough complete replicas, on any members."""
        if not self._is_published:
            return True
        placement = self.placement
        placement.refresh()
        parts = placement.statuses.values()
        need = min(placement.copies, sum(bool(p.weight) and not p.is_leaving for p in parts))
        bitmaps = [placement.reliable_shards(name) for name in placement.statuses]
        # `at_least[n]` is a bitmap of the shards that have at least n complete replicas.
        at_least = [(1 << SHARDS) - 1] + [0] * need
        for bitmap in bitmaps:
            for count in range(need, 0, -1):
                at_least[count] |= at_least[count - 1] & bitmap
        return at_least[need] == (1 << SHARDS) - 1

    def view(self) -> ShardsView:
        """Return the public summary of the shards."""
        placement = self.placement
        placement.refresh()
        complete = [replica for replica in self.copies.values() if replica.is_complete]
        sizes = [replica.measure() for replica in complete]
        return ShardsView(
            copies=placement.copies if placement.statuses else self.settings[0],
            held=len(complete),
            entries=sum(entries for entries, _ in sizes),
            bytes=sum(size for _, size in sizes),
            lacking=placement.under_replicated().bit_count(),
            moving=sum(
                not replica.is_complete or replica.is_handing_off
                for replica in self.copies.values()
            ),
        )

    # Replicas.

    def copy(self, shard_id: int) -> ShardReplica:
        """Return the local replica of a shard, creating it if necessary."""
        if _check_shard_id(shard_id) not in self.copies:
            # Use a fresh replica ID, because the new replica may not know the writes of a dropped
            # predecessor and must not reuse its dots.
            self._replicas_created += 1
            self.copies[shard_id] = ShardReplica(
                Shard(f"{self._replica}{self._replicas_created}", self._clock)
            )
        return self.copies[shard_id]

    def mark_changed(self, shard_id: int, keys: Iterable[bytes]) -> None:
        """Record that `keys` have changed in a replica, and persist them."""
        replica, prefix = self.copies[shard_id], shard_id.to_bytes(2, "big")
        replica.version += 1
        for key in (*keys, CONTEXT_RECORD_KEY) if self._has_disk else ():
            self._save(prefix + key, replica.shard.record(key))

    def load(self, records: dict[bytes, bytes]) -> None:
        """Restore the replicas persisted by a previous run."""
        found: dict[int, dict[bytes, bytes]] = {}
        for key, record in records.items():
            found.setdefault(int.from_bytes(key[:2], "big") % SHARDS, {})[key[2:]] = record
        for shard_id, entries in found.items():
            replica = self.copy(shard_id)
            replica.was_complete = entries.pop(COMPLETE_MARKER_KEY, None) is not None
            replica.shard.load(entries)

    def _set_complete(self, shard_id: int, *, complete: bool) -> None:
        replica = self.copies[shard_id]
        replica.is_complete = complete
        replica.was_complete |= complete
        self._save(shard_id.to_bytes(2, "big") + COMPLETE_MARKER_KEY, b"1" if complete else None)

    def _drop(self, shard_id: int) -> None:
        replica, prefix = self.copies.pop(shard_id), shard_id.to_bytes(2, "big")
        for key in replica.shard.all_keys():
            self._save(prefix + key, None)
        for key in (CONTEXT_RECORD_KEY, COMPLETE_MARKER_KEY):
            self._save(prefix + key, None)

    # Rounds.

    def _begin_round(self, now: int) -> None:
        """Query other members about every replica that needs catch-up, repair or handoff."""
        self._timers.set("shards", now + ROUND_INTERVAL_NS, self._begin_round)
        self.run_pending(now)
        if self._round is not None and now >= self._round.until:
            self._round = None
        if now >= self._moves_until:
            self._is_moving = False
        if self._round is not None or self._is_moving or not self.placement.was_complete:
            return
        me = self._membership.me.name
        if now >= self._next_gc_at and me == min(self.placement.running, default=""):
            self._next_gc_at = now + STATUS_GC_INTERVAL_NS
            self.placement.collect_garbage()
        others = [name for name in self.placement.running if name != me]
        asked = self._plan_round(me, others, now)
        if not asked:
            return
        versions = {shard_id: self.copies[shard_id].version for shard_id in asked}
        timeout = self._rpc_timeout()
        self._round = round_ = Round(asked, versions, now + 2 * timeout)
        by_name: dict[str, list[int]] = {}
        for shard_id, names in asked.items():
            round_.reports[shard_id] = {}
            for name in names:
                by_name.setdefault(name, []).append(shard_id)
        round_.pending_responses = len(by_name)
        for name, shard_ids in by_name.items():
            seen = [self.copies[shard_id].shard.summary() for shard_id in shard_ids]
            on_response = partial(self._on_compare_response, round_, name, shard_ids)
            self.send_request(
                name,
                [RoundRequest.COMPARE, shard_ids, seen],
                now + timeout,
                on_response,
                now,
            )
        if not by_name:
            self._end_round(round_, now)

    def _plan_round(self, me: str, others: list[str], now: int) -> dict[int, list[str]]:
        """Return the members to query in this round, by shard."""
        placement, asked = self.placement, dict[int, list[str]]()
        retry_blocked = self._should_retry_blocked(now)
        membership_key = self._membership_key(placement.missing())
        held = placement.held_by(me)
        for shard_id in bit_positions(held):
            replica = self.copy(shard_id)
            replica.holder_since, replica.is_handing_off = replica.holder_since or now, False
            if replica.completed_alone and others:
                replica.completed_alone = False
                self._set_complete(shard_id, complete=False)
            deferred_until, deferred_for = replica.deferral
            if not replica.is_complete:
                is_due = now >= deferred_until or deferred_for != membership_key
                if is_due and (retry_blocked or not replica.is_blocked):
                    asked[shard_id] = others
            elif replica.last_match != (replica.version, placement.table):
                replica.compare_at = replica.compare_at or now + REPAIR_DELAY_NS
                if now >= replica.compare_at:
                    asked[shard_id] = [n for n in placement.holders(shard_id) if n != me]
        for shard_id, replica in self.copies.items():
            if not held >> shard_id & 1:
                replica.holder_since, replica.is_handing_off, replica.completed_alone = (
                    0,
                    True,
                    False,
                )
                holders = placement.holders(shard_id)
                if holders and all(
                    placement.statuses[n].complete_shards >> shard_id & 1 for n in holders
                ):
                    asked[shard_id] = holders
        return asked

    def _membership_key(self, missing: dict[str, ShardStatus]) -> bytes:
        """Return a key that identifies the live participants and the `missing` participants."""
        return self.placement.table + "\0".join(sorted(missing)).encode()

    def _should_retry_blocked(self, now: int) -> bool:
        """Return whether to retry blocked replicas in this round: immediately after a placement
        change, and otherwise with exponential backoff.
        """
        at, changes, backoff = self._retry
        if changes != self.placement.changes:
            backoff = ROUND_INTERVAL_NS
        elif now < at and not self._is_leaving:
            return False
        self._retry = (
            now + backoff,
            self.placement.changes,
            min(2 * backoff, MAX_BLOCKED_BACKOFF_NS),
        )
        return True

    def _rpc_timeout(self) -> int:
        """Return the timeout for a request that makes no progress."""
        return max(SHARD_RPC_TIMEOUT_NS, 2 * self._membership.rtt.round_timeout())

    def send_request(
        self,
        name: str,
        request: list[Any],
        deadline: int,
        on_response: Callable[[list[Any] | None, int], None],
        now: int,
        latest: int = 0,
    ) -> None:
        """Send `request` to member `name`.

        `on_response` receives the response, or None if it is missing or malformed. See `Rpc.call`
        for `latest`.
        """

        def on_body(body: bytes | None, now: int) -> None:
            try:
                on_response(None if body is None else _unpack_list(body), now)
            except MALFORMED_ERRORS:
                self._drops["malformed"] += 1
                on_response(None, now)

        recipient = self.placement.running.get(name)
        if recipient is None:
            on_body(None, now)
        else:
            self._calls.call(
                recipient, SHARD_RPC_KIND, msgpack.packb(request), deadline, now, on_body, latest
            )

    def _on_compare_response(
        self, round_: Round, name: str, shard_ids: list[int], response: list[Any] | None, now: int
    ) -> None:
        """Handle a member's response to a comparison request, or its timeout."""
        if response is not None:
            has_missing, table, states = response
            round_.has_missing_members |= bool(has_missing) or table != self.placement.table
            for shard_id, report in zip(shard_ids, states, strict=True):
                round_.reports[shard_id][name] = ReplicaReport(*report)
        round_.pending_responses -= 1
        if not round_.pending_responses:
            self._end_round(round_, now)

    def _end_round(self, round_: Round, now: int) -> None:
        """Update each replica from the responses, and start transferring the missing data."""
        self._round = None
        self.placement.refresh()
        missing, left_behind = self.placement.missing(), self.placement.left_behind()
        me = self._membership.me.name
        held, before = self.placement.held_by(me), self._status().complete_shards
        for shard_id, names in round_.asked.items():
            replica, reports = self.copies.get(shard_id), round_.reports[shard_id]
            if replica is None:
                continue
            all_responded = len(reports) == len(names)
            has_all = not any(report.flags & HAS_MORE for report in reports.values())
            replica.is_blocked = has_all and (bool(missing) or round_.has_missing_members)
            if not held >> shard_id & 1:
                self._drop_if_handed_off(shard_id, replica, round_, names)
            elif replica.is_complete:
                self._finish_comparison(
                    replica, round_.versions[shard_id], reports, all_responded, bool(missing)
                )
            else:
                may_bootstrap = (
                    not missing and not round_.has_missing_members and self._shared.readiness.ready
                )
                may_bootstrap = may_bootstrap and not left_behind >> shard_id & 1
                self._catch_up(
                    shard_id, replica, reports, all_responded, may_bootstrap, missing, now
                )
            for name, report in reports.items():
                if replica.is_complete and report.flags & HAS_MORE:
                    self._moves.append(Move(name, shard_id, None))
                if report.flags & COMPLETE and not report.flags & HAS_ALL:
                    self._moves.append(Move(name, shard_id, report.seen))
        if self._status().complete_shards != before:
            self._publish()
        if self._on_handed_off is not None and not self.copies:
            self._finish_handoff(now)
        self._send_next_transfer(now)

    def _catch_up(
        self,
        shard_id: int,
        replica: ShardReplica,
        reports: dict[str, ReplicaReport],
        all_responded: bool,
        may_bootstrap: bool,
        missing: dict[str, ShardStatus],
        now: int,
    ) -> None:
        """Mark a replica as complete, or queue fetches of its missing data.

        A complete replica is the preferred source. `may_bootstrap` allows completion even if no
        complete replica exists anywhere.
        """
        with_more = [name for name, report in reports.items() if report.flags & HAS_MORE]
        complete = [name for name, report in reports.items() if report.flags & COMPLETE]
        sources = [name for name in complete if name in with_more]
        if sources:
            # Count the replicas that exist or may return. If there are enough, there is no hurry.
            replica_count = sum(
                bool(report.flags & (COMPLETE | WAS_COMPLETE)) for report in reports.values()
            )
            replica_count += replica.was_complete + sum(
                status.complete_shards >> shard_id & 1 for status in missing.values()
            )
            delay = (
                self._move_after if replica_count >= self.placement.copies else RECOVERY_DELAY_NS
            )
            if any(status.is_leaving for status in self.placement.statuses.values()):
                delay = 0
            replica.deferral = replica.holder_since + delay, self._membership_key(missing)
            if now >= replica.deferral[0]:
                self._moves.append(Move(min(sources), shard_id, None))
        elif with_more:
            self._moves.extend(Move(name, shard_id, None) for name in with_more)
        elif all_responded and (complete or may_bootstrap):
            replica.completed_alone = not reports
            self._set_complete(shard_id, complete=True)

    def _drop_if_handed_off(
        self, shard_id: int, replica: ShardReplica, round_: Round, names: list[str]
    ) -> None:
        """Drop a replica once every holder has all its data and is not handing off the shard."""
        reports = round_.reports[shard_id].values()
        has_all = len(reports) == len(names) and all(
            report.flags & COMPLETE and report.flags & HAS_ALL and not report.flags & HANDING_OFF
            for report in reports
        )
        is_same = replica.version == round_.versions[shard_id]
        if has_all and is_same and names == self.placement.holders(shard_id):
            self._drop(shard_id)

    def _finish_comparison(
        self,
        replica: ShardReplica,
        version: int,
        reports: dict[str, ReplicaReport],
        all_responded: bool,
        has_missing: bool,
    ) -> None:
        """Record whether all complete replicas matched, and if so, collect tombstones."""
        replica.compare_at = 0
        same = COMPLETE | HAS_ALL
        if all_responded and all(
            report.flags & same == same and not report.flags & HAS_MORE
            for report in reports.values()
        ):
            replica.last_match = version, self.placement.table
            if not has_missing and replica.version == version:
                self._purge(replica)

    def _purge(self, replica: ShardReplica) -> None:
        """Purge old tombstones and expired entries from `replica`."""
        shard_id = next(shard_id for shard_id, each in self.copies.items() if each is replica)
        gone = replica.shard.collect_tombstones(self._clock.wall() - TOMBSTONE_RETENTION_NS)
        for key in gone:
            self._save(shard_id.to_bytes(2, "big") + key, None)

    # Transfers.

    def _send_next_transfer(self, now: int) -> None:
        """Send the next transfer, combining queued moves with the same member and direction."""
        if not self._moves:
            self._is_moving = False
            return
        deadline, latest = now + self._rpc_timeout(), now + MAX_TRANSFER_NS
        self._is_moving, self._moves_until = True, latest + SHARD_RPC_TIMEOUT_NS
        name, _, first_context = self._moves[0]
        batch = list[Move]()
        while self._moves and len(batch) < MAX_TRANSFER_SHARDS:
            move = self._moves[0]
            if move.name != name or (move.seen is None) != (first_context is None):
                break
            batch.append(self._moves.popleft())
        batch = [move for move in batch if move.shard in self.copies]
        shard_ids = [move.shard for move in batch]
        if first_context is None:
            seen = [self.copies[shard_id].shard.summary() for shard_id in shard_ids]
            self.send_request(
                name,
                [RoundRequest.FETCH, shard_ids, seen],
                deadline,
                self._on_fetch_response,
                now,
                latest,
            )
            return
        payload, size = list[Any](), 0
        for move in batch:
            if size > MAX_TRANSFER_BYTES:
                self._moves.appendleft(move)
                continue
            data = self.copies[move.shard].shard.encode_missing(decode_summary(move.seen or b""))
            payload.append([move.shard, data])
            size += len(data)
        self.send_request(
            name,
            [RoundRequest.PUSH, payload],
            deadline,
            self._on_transfer_response,
            now,
            latest,
        )

    def _on_fetch_response(self, response: list[Any] | None, now: int) -> None:
        for shard_id, data in response or ():
            self._merge_shard(shard_id, data)
        self._on_transfer_response(response, now)

    def _on_transfer_response(self, response: list[Any] | None, now: int) -> None:
        """Continue with the next transfer. After the last, start a new round unless it failed."""
        self._send_next_transfer(now)
        if not self._is_moving and response is not None:
            self._timers.set("shards", now + 1, self._begin_round)

    def _merge_shard(self, shard_id: int, data: bytes) -> None:
        is_holder = self.placement.held_by(self._membership.me.name) >> shard_id & 1
        if is_holder or shard_id in self.copies:
            shard = self.copy(shard_id).shard
            before = shard.summary()
            keys = shard.merge_missing(data)
            if keys or shard.summary() != before:
                self.mark_changed(shard_id, keys)

    # Request handlers.

    def _on_request(
        self, caller: Claim, body: bytes, deadline: int, respond: Responder, now: int
    ) -> None:
        try:
            request_type, *arguments = _unpack_list(body)
            match request_type:
                case RoundRequest.COMPARE:
                    response = self._serve_compare(*arguments)
                case RoundRequest.FETCH:
                    response = self._serve_fetch(*arguments)
                case RoundRequest.PUSH:
                    for shard_id, data in arguments[0]:
                        self._merge_shard(_check_shard_id(shard_id), data)
                    response = []
                case _:
                    self.requests[request_type](caller, arguments, deadline, respond, now)
                    return
        except MALFORMED_ERRORS:
            self._drops["malformed"] += 1
            return
        respond(msgpack.packb(response), now)

    def _serve_compare(self, shard_ids: list[int], seen: list[bytes]) -> list[Any]:
        """Compare the local replicas with the requester's causal contexts."""
        self.placement.refresh()
        states = [
            self._report(self.copies.get(_check_shard_id(shard_id)), context)
            for shard_id, context in zip(shard_ids, seen, strict=True)
        ]
        return [bool(self.placement.missing()), self.placement.table, states]

    def _report(self, replica: ShardReplica | None, seen: bytes) -> ReplicaReport:
        if replica is None:
            return ReplicaReport(HAS_ALL if not decode_summary(seen) else 0, b"")
        remote_context, shard = decode_summary(seen), replica.shard
        has_all = shard.has_seen(remote_context)
        flags = (
            COMPLETE * replica.is_complete
            | WAS_COMPLETE * replica.was_complete
            | HANDING_OFF * replica.is_handing_off
        )
        flags |= HAS_ALL * has_all | HAS_MORE * (not shard.is_seen_by(remote_context))
        return ReplicaReport(flags, b"" if has_all else shard.summary())

    def _serve_fetch(self, shard_ids: list[int], seen: list[bytes]) -> list[Any]:
        """Return the data that the requester is missing, up to the size limit of a transfer."""
        found, size = list[Any](), 0
        for shard_id, context in zip(shard_ids, seen, strict=True):
            replica = self.copies.get(_check_shard_id(shard_id))
            if replica is not None and size <= MAX_TRANSFER_BYTES:
                found.append([shard_id, replica.shard.encode_missing(decode_summary(context))])
                size += len(found[-1][1])
        return found

    def check(self) -> None:
        """Assert the component's invariants."""
        assert all(0 <= shard_id < SHARDS for shard_id in self.copies)


def _unpack_list(body: bytes) -> list[Any]:
    found = msgpack.unpackb(body)
    if type(found) is not list:
        raise ValueError
    return found


def _check_shard_id(shard_id: Any) -> int:
    if type(shard_id) is not int or not 0 <= shard_id < SHARDS:
        raise ValueError
    return shard_id
