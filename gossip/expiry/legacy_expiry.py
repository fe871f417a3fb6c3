"""Expires names as release 0.5 does, while a member of that release is expected.

A *name* identifies a replicated value, and its *deadline* is a replicated write that says when the
whole value expires. Normally, every member first only hides an expired value from readers, and
lists the hidden writes in a replicated *cutoff*. A member of release 0.5 cannot do this, so no
member does while such a member is running, or is down but still counts toward a majority.

Instead, one member *drops* the name, which removes all its keys. The live member with the lowest
member name does so once most clocks confirm the time, and the others step in a few seconds later.
The drop leaves a *marker*: a tombstone in an internal map, with the timestamp of the deadline that
expired. A member that receives the marker removes the *late writes*, which the drop has missed.

A drop cannot be undone, so it waits whenever an extension of the deadline may still be on its way.

Each known deadline is in one of two places:

    _overdue   It arrived long after its time, or a marker may be in transit. It waits a fixed time.
    _queues    It waits until its time has certainly passed. The name is then dropped in slices.

`NameExpiry` reports a changed deadline or marker to `on_changed`. `run_pending` then queues the
deadline, or handles the drop by another member. The timer runs `_check`, which makes the drops.

A deadline has two times. `deadline[STAMP]`, its *timestamp*, says when the deadline was set, and
`due_at(deadline)` says when the name expires. Markers are compared with the timestamp.

A *slice* is the limited number of keys that one timer callback handles. The store is *frozen* once
a leaving member has made its last write. Deadlines are in cluster time, and `now` is monotonic.

This module, `legacy_late_writes.py` and `ShortContexts.is_barrier` can go when protocol 5 is no
longer supported.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from typing import NamedTuple

from sortedcontainers import SortedList

from coterie.crdt import Store
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.fragment import STAMP, NewWrite, Write, dot_of
from coterie.crdt.core.keys import encode_key, split
from coterie.crdt.core.values import DELETED
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

from .check_timer import MAX_CHECK_INTERVAL_NS, TAKEOVER_DELAY_NS, CheckTimer
from .deadlines import MARKERS_SECTION, Deadlines, data_prefix, deadline_key, due_at
from .entry_expiry import (
    MAX_EXPIRED_KEYS_PER_SLICE,
    OVERDUE_GRACE_NS,
    OVERDUE_THRESHOLD_NS,
    EntryExpiry,
    Proof,
)
from .legacy_late_writes import LateWrites

CUTOFF_PROTOCOL = 6
"""The first protocol version whose members read cutoffs."""

RETRY_INTERVAL_NS = SECOND
"""Interval between checks of a deadline that has passed, but on which this member cannot act."""

ON_TIME_MARGIN_NS = 100 * MILLISECOND
"""A member that is later than this must assume that another member has already dropped the name."""

MARKER_WAIT_NS = 3 * SECOND
"""How long a drop waits for a marker that may be in transit. If a running member has the marker,
this member then knows that it is behind, and keeps waiting.
"""


class KnownDeadline(NamedTuple):
    deadline: Write
    marker: int
    """The timestamp of the name's marker when the deadline arrived, or 0 if it had none."""


class RemoteDrop(NamedTuple):
    """The drop of a name by another member."""

    noticed_at: int
    due_at: int
    """The time of the name's deadline, or 0 if no drop has been noticed yet."""


class MarkedDeadlines(Deadlines):
    """Reads and writes the markers of expired deadlines."""

    def new_marker(self, name: str, deadline: Write) -> NewWrite:
        """Return the write that marks `deadline` as expired."""
        # The timestamp must exceed that of the previous marker, so that members see a new marker.
        stamp = max(deadline[STAMP], min(self.marker(name) + 1, MAX_TIMESTAMP))
        return MARKERS_SECTION + encode_key(name), DELETED, stamp

    def is_under_marker(self, key: bytes) -> bool:
        """Return whether the store key `key` belongs to a name that has a marker."""
        encoded_name, _ = split(key)
        return MARKERS_SECTION + encoded_name in self._store.entries


class LegacyExpiry:
    """Drops names whose deadlines have passed.

    Args:
        expiry: Tells whether a time has certainly passed, even if the local clock is wrong.
        is_behind: Returns whether this member is catching up, and may thus lack an extension.
        on_expired: Called with each name that this member or another member has dropped.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        maps: InternalMaps,
        expiry: EntryExpiry,
        is_behind: Callable[[int], bool],
        on_expired: Callable[[str], None],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timer = CheckTimer(shared.timers.scope(LegacyExpiry), self._check)
        self._store = store
        self._maps = maps
        self._expiry = expiry
        self._is_behind = is_behind
        self._deadlines = MarkedDeadlines(store)
        self._late_writes = LateWrites(store)
        self._on_expired = on_expired
        self.is_active = False
        """Whether a member of release 0.5 is running or expected."""
        self._table_version = -1, 0
        """Identifies the state of the member table from which `_old_members` was computed."""
        self._old_members: tuple[tuple[str, bool], ...] = ()
        """The name of each known member of release 0.5, and whether the member is running."""
        self._changed: dict[str, bool] = {}
        """The names whose deadline or marker has changed, and whether this member changed it."""
        self._known: dict[str, KnownDeadline] = {}
        """The deadlines as of the last step. Each is in one of `_queues`, or in `_overdue`."""
        self._queues: dict[Proof, SortedList[tuple[int, str]]] = {p: SortedList() for p in Proof}
        """The deadlines as (time, name), by the clocks that must confirm them: this member's own,
        or a majority. A deadline that cannot be confirmed thus blocks only its own queue.
        """
        self._overdue: OrderedDict[str, int] = OrderedDict()
        """The deadlines that arrived overdue, with the end of their grace period. The clock of the
        writer may be behind, or the deadline may come from a stale data directory.
        """
        self._postponed: set[str] = set()
        """The names whose drop has waited for a marker. They wait in `_overdue`, and only once."""
        self._paused_until = dict.fromkeys(Proof, 0)
        """When each queue resumes after a suspension, or after a wait for other members' clocks.
        The pause lets an extension arrive that this member has missed in the meantime.
        """
        self._last_remote_drop = RemoteDrop(0, 0)

    def follow_members(self, is_expected: Callable[[str], bool], names: Iterable[str]) -> bool:
        """Update `is_active`, and return whether it has changed.

        Args:
            is_expected: Returns whether the named member counts toward a majority.
            names: The names that have deadlines. They are queued if `is_active` becomes true.
        """
        membership = self._membership
        version = membership.version, len(membership.restored_claims)
        if version != self._table_version:
            self._table_version = version
            # A claim is a member's SWIM record, and `newest` is its newest protocol version. An
            # absent member is known from a previous run or from joining, but is not in the table.
            claims = (*membership.claims(), *membership.absent())
            self._old_members = tuple(
                (claim.name, claim.state.running and membership.get(claim.name) is claim)
                for claim in claims
                if claim.newest < CUTOFF_PROTOCOL
            )
        is_active = bool(self._old_members) and any(
            is_running or is_expected(name) for name, is_running in self._old_members
        )
        if is_active == self.is_active:
            return False
        self.is_active = is_active
        # Send the writes to a name that has a marker with the full causal context, from which a
        # receiver can tell that they follow the marker and are not late.
        barrier = self._deadlines.is_under_marker if is_active else None
        self._store.short_contexts.set_barrier_filter(barrier)
        self._changed = dict.fromkeys(names if is_active else (), False)
        for name in [*self._known]:
            self._forget(name)
        return True

    def on_changed(self, name: str, *, is_local: bool = False) -> None:
        """Record that the deadline or the marker of `name` has changed."""
        if self.is_active:
            self._changed[name] = is_local or self._changed.get(name, False)

    def run_pending(self, now: int) -> None:
        """Process the deadlines and markers that have changed in this step."""
        if self._store.frozen:
            return
        if self._changed:
            self._store.abort_open_batch()
            for name, is_local in [*self._changed.items()]:
                if not is_local and name in self._known and self._has_expired_elsewhere(name):
                    self._on_expired_elsewhere(name, now)
                self._update(name, now)
            self._changed.clear()
            self._schedule_check(now, self._time_to_next_deadline())
        # All markers are handled, so record which writes this member has. The next marker removes
        # late writes only from among these writes and this member's own writes.
        self._late_writes.take_checkpoint()

    def _has_expired_elsewhere(self, name: str) -> bool:
        """Return whether a new marker shows that another member has dropped `name`.

        The marker may refer to the deadline in `_known`, or to a deadline that was set later.
        """
        deadline, previous_marker = self._known[name]
        marker, writes = self._deadlines.marker(name), self._deadlines.writes(name)
        if marker == previous_marker or marker < deadline[STAMP]:
            return False
        # The marker is new, and belongs either to the known deadline or to a later deadline.
        is_same = marker == deadline[STAMP]
        has_passed = due_at(deadline) <= self._store.clock.current_time() + OVERDUE_THRESHOLD_NS
        if deadline in writes:
            # In a range sync, the marker arrives before the removal of its deadline.
            return is_same and has_passed
        # The known deadline is gone. A later marker alone does not prove that it has expired: A
        # may have dropped the name at a concurrent deadline, while B extended the known deadline.
        # Such a marker counts only if the known deadline has passed, or has no replacement.
        return is_same or has_passed or not writes

    def _on_expired_elsewhere(self, name: str, now: int) -> None:
        """Complete another member's drop: remove the late writes, and the deadline if it stayed."""
        deadline = self._known[name].deadline
        self._last_remote_drop = RemoteDrop(now, due_at(deadline))
        self._on_expired(name)
        with self._shared.housekeeping():
            self._late_writes.on_marker(name)
        if self._deadlines.current(name) == deadline and not self._store.in_batch:
            self._store.remove([deadline_key(name)])

    def _update(self, name: str, now: int) -> None:
        """Queue the current deadline of `name` in place of the known deadline."""
        store, deadline = self._store, self._deadlines.current(name)
        self._forget(name)
        if deadline is None:
            return
        self._known[name] = KnownDeadline(deadline, self._deadlines.marker(name))
        writer, _ = dot_of(deadline)
        is_overdue = due_at(deadline) < store.clock.current_time() - OVERDUE_THRESHOLD_NS
        if is_overdue and writer != store.replica:
            self._overdue[name] = now + OVERDUE_GRACE_NS
        else:
            self._enqueue(name)

    def _enqueue(self, name: str) -> None:
        deadline = self._known[name].deadline
        self._queues[self._expiry.required_proof(dot_of(deadline))].add((due_at(deadline), name))

    def _dequeue(self, name: str) -> None:
        deadline = self._known[name].deadline
        item = due_at(deadline), name
        for queue in self._queues.values():
            queue.discard(item)

    def _forget(self, name: str) -> None:
        if name in self._known:
            self._dequeue(name)
            self._overdue.pop(name, None)
            self._postponed.discard(name)
            del self._known[name]

    # The timer.

    def _heads(self) -> list[tuple[int, str, Proof]]:
        """Return the time, name and queue of the first deadline in each queue, earliest first."""
        return sorted([(*queue[0], proof) for proof, queue in self._queues.items() if queue])

    def _time_to_next_deadline(self) -> int:
        cluster_time = self._store.clock.current_time()
        delays = [at - cluster_time for at, _, _ in self._heads()]
        return min(delays, default=MAX_CHECK_INTERVAL_NS)

    def _schedule_check(self, now: int, delay: int) -> None:
        """Make sure that a check runs within `delay`, or earlier if other work is waiting."""
        # A sweep is an unfinished removal of the late writes of one name.
        if self._late_writes.sweeps:
            delay = 0
        elif not self._known:
            return
        elif self._overdue:
            delay = min(delay, next(iter(self._overdue.values())) - now)
        self._timer.run_within(delay, now)

    def _check(self, now: int) -> None:
        """Do one slice of work."""
        store, delay = self._store, 0
        if store.frozen:
            return
        if now > self._timer.due_at + OVERDUE_THRESHOLD_NS and self._membership.others():
            # The process has been suspended.
            self._paused_until = dict.fromkeys(Proof, now + TAKEOVER_DELAY_NS)
        # The queues must reflect the merges and writes that precede the timer in this step.
        self._maps.run_callbacks()
        self.run_pending(now)
        # `key_index.advance` uses up this slice if many keys still have to be sorted.
        if not store.in_batch and not store.key_index.advance():
            if self._late_writes.sweeps:
                with self._shared.housekeeping():
                    self._late_writes.advance()
            else:
                self._end_grace_periods(now)
                delay = self._drop_slice(now)
        self._schedule_check(now, delay)

    def _end_grace_periods(self, now: int) -> None:
        for name, ends_at in [*islice(self._overdue.items(), MAX_EXPIRED_KEYS_PER_SLICE)]:
            if ends_at > now:
                break
            self._enqueue(name)
            del self._overdue[name]

    # Dropping names.

    def _drop_slice(self, now: int) -> int:
        """Drop the next expired names, and return the delay until the next check."""
        store, delay = self._store, self._time_to_next_deadline()
        if delay > 0:
            return delay
        if self._membership.me.is_observer or self._is_behind(now):
            return RETRY_INTERVAL_NS
        is_first = self._membership.is_first()
        takeover_delay = 0 if is_first else TAKEOVER_DELAY_NS
        if not is_first and self._is_another_member_dropping(now):
            return RETRY_INTERVAL_NS
        keys, markers = self._take_expired(takeover_delay, now)
        if not keys:
            delay = self._time_to_next_deadline() + takeover_delay
            return min(delay, RETRY_INTERVAL_NS) if delay > 0 else RETRY_INTERVAL_NS
        resets, removals = store.plan_removal(keys)
        with store.unlimited():
            store.write_many(markers + resets, removals, as_batch=True)
        return 0

    def _take_expired(self, takeover_delay: int, now: int) -> tuple[list[bytes], list[NewWrite]]:
        """Dequeue a slice of expired names. Return the keys to remove and the markers to write.

        A name counts only once its deadline is `takeover_delay` in the past. That delay leaves the
        drop to the member with the lowest name, for which the delay is 0.
        """
        store = self._store
        keys: list[bytes] = []
        markers: list[NewWrite] = []
        while len(keys) < MAX_EXPIRED_KEYS_PER_SLICE:
            name = self._next_expired(takeover_delay, now)
            if name is None:
                break
            deadline = self._known[name].deadline
            data = [*islice(store.keys(data_prefix(name)), MAX_EXPIRED_KEYS_PER_SLICE + 1)]
            if name not in self._postponed and self._may_lack_marker(deadline, data):
                self._postpone(name, now)
                continue
            keys += data[:MAX_EXPIRED_KEYS_PER_SLICE]
            # The last slice removes the deadline, so that a drop resumes after a crash.
            if len(data) <= MAX_EXPIRED_KEYS_PER_SLICE:
                keys.append(deadline_key(name))
                markers.append(self._deadlines.new_marker(name, deadline))
                self._on_expired(name)
                self._forget(name)
        return keys, markers

    def _may_lack_marker(self, deadline: Write, keys: list[bytes]) -> bool:
        """Return whether a write to `keys` may have overtaken the marker of another member.

        A key has an *extra context* if its writer had seen updates that this member lacks. If the
        deadline passed a while ago, those updates may include a marker. The write is then newer
        than the drop, and must stay.
        """
        store = self._store
        extras = filter(None, map(store.extra_contexts.get, keys))
        is_ahead = not all(map(store.context.covers, extras))
        return is_ahead and due_at(deadline) + ON_TIME_MARGIN_NS < store.clock.current_time()

    def _postpone(self, name: str, now: int) -> None:
        self._dequeue(name)
        self._postponed.add(name)
        self._overdue[name] = now + MARKER_WAIT_NS

    def _is_another_member_dropping(self, now: int) -> bool:
        """Return whether another member is still working through earlier deadlines."""
        drop = self._last_remote_drop
        is_earlier = all(drop.due_at <= at for at, _, _ in self._heads())
        return drop.due_at > 0 and is_earlier and now < drop.noticed_at + RETRY_INTERVAL_NS

    def _next_expired(self, takeover_delay: int, now: int) -> str | None:
        """Return the name with the earliest deadline that has certainly passed."""
        expiry = self._expiry
        for at, name, proof in self._heads():
            deadline = self._known[name].deadline
            write = dot_of(deadline)
            # `has_expired` reads the clock, and may notice that the clock has been set. It must
            # therefore run before `correction`.
            has_expired = expiry.has_expired(at + takeover_delay, write)
            # This process set the deadline with a wrong clock, and is about to move it.
            if expiry.correction(write):
                continue
            if has_expired:
                if now >= self._paused_until[proof]:
                    return name
            elif at + takeover_delay + OVERDUE_THRESHOLD_NS < self._store.clock.current_time():
                # The time is long past but unconfirmed, so this member may be cut off. Each check
                # renews the pause, so a missed extension can arrive after the link has returned.
                self._paused_until[proof] = now + TAKEOVER_DELAY_NS
        return None

    # Leaving the cluster.

    def may_be_due(self) -> bool:
        """Return whether a known deadline may have passed on the clock of another member."""
        return bool(self._overdue) or self._time_to_next_deadline() <= OVERDUE_THRESHOLD_NS

    def remove_late_writes(self, now: int) -> None:
        """Remove the late writes for all markers that have arrived, before the store is frozen."""
        if self.is_active and self._maps.is_open:
            self._maps.run_callbacks()
            self.run_pending(now)
            while self._late_writes.sweeps:
                self._late_writes.advance()
