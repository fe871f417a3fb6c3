"""Delta replication: members push new writes and pull the writes they missed.

*Push.* A member sends each local write directly to all members. If the push would take too many
datagrams, the member sends it to a few random members instead, and each receiver forwards the
updates it had not seen before. Most members then have the write within a few round trips. Pushes
are neither acknowledged nor retransmitted.

*Pull.* Every probe piggybacks a hash of the sender's causal context. If the hashes differ and a
push does not close the gap within `Timing.pull_delay`, the member sends its context in a `Pull`.
The response contains exactly the missing updates, up to a window of datagrams. Each datagram is
self-contained: it has complete keys, the context under which they were read, and the dots they
cover. Datagrams may therefore be lost, duplicated or reordered. A converged cluster sends no
replication traffic at all.

If the missing updates have already been truncated from the log, the member falls back to range sync
(`range_sync_client.py`). Correctness rests on the join in `coterie.crdt.kernel`; see also
`docs/explanation/replication.md`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from enum import IntEnum
from hashlib import blake2b

from coterie.crdt import CausalContext, CrdtError, Store
from coterie.crdt.batch import Missing, required_dots
from coterie.crdt.context import Span
from coterie.crdt.fragment import Fragment
from coterie.gossip.member import Claim
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import HASH_BYTES, Delta, Pull, RangeHashRequest, RangeRequest

from .absences import Absences
from .baselines import Baselines
from .expiry import EntryExpiry
from .flow_control import INITIAL_WINDOW_DATAGRAMS, MAX_WINDOW_DATAGRAMS, next_window
from .name_expiry import NameExpiry
from .range_sync_client import RangeSyncClient
from .range_sync_server import RangeSyncServer
from .stability import Stability

CONTEXT_HASH_BYTES = 6
"""Length of the causal context digest at the start of `Replication.hash`. At a million hashes a
day, two different contexts collide once in 700,000 years.
"""

NOT_HASHED = bytes(HASH_BYTES - CONTEXT_HASH_BYTES)
"""Placeholder for the leaf digest until all leaves have been hashed."""

REPAIR_DELAY_NS = 10 * SECOND
"""How long two members with equal causal contexts must hold different data before a repair starts.
This is longer than any transient difference can last.
"""

MAX_DIRECT_PUSH_DATAGRAMS = 1024
"""Maximum number of datagrams in a push to all members.

Sending this many takes about 20 ms, which is too short to count as a stall of this process. A
direct push reaches each member once, whereas a forwarded push arrives three times, and merging a
delta costs twenty times as much as sending it.
"""

PUSH_DELAY_PER_DATAGRAM_NS = MILLISECOND // 20
"""Minimum delay before the next push, per datagram of the previous push. This leaves a member that
writes continuously half of its time for other work.
"""

MAX_PUSH_DATAGRAMS = 16
"""Maximum number of datagrams per recipient in a push. Receivers pull the rest at their own
pace.
"""

REPLAY_WINDOW_SESSIONS = 1024
"""How many of a member's most recent session numbers count as replays: minutes' worth for the
busiest member. Older numbers are accepted, because otherwise a single forged pull with a huge
number would lock out the real member forever.
"""

MAX_PRUNED_KEYS_PER_SLICE = 1000
"""Maximum number of per-key contexts to prune in one slice, which takes a few milliseconds."""

MAX_BUFFERED_FRAGMENTS = 64
"""Maximum number of fragments to buffer until a batch they depend on arrives from another member.
Each fragment is at most one datagram long. Fragments that are not buffered are pulled later.
"""


class DeltaEnd(IntEnum):
    """The values of `Delta.end`, which are part of the wire format.

    A push uses only the first two: `DONE` if it went to all members, and `PARTIAL` if it went to a
    few, which must forward it.
    """

    PARTIAL = 0
    """More datagrams of this response follow."""
    DONE = 1
    """The response is complete, and there is nothing more to pull."""
    MORE_AVAILABLE = 2
    """The response is complete, but some missing updates did not fit. Pull again."""
    NEEDS_RANGE_SYNC = 3
    """The missing updates cannot be served from the log. Start a range sync."""


class Replication:
    """Keeps the local store in sync with the stores of the other members.

    Args:
        expected: Returns the names of all members that may hold this member's writes.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        reconnect: Reconnect,
        expected: Callable[[], Collection[str]],
        absences: Absences,
        endings: EntryExpiry,
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Replication)
        self._random = shared.random.stream("replication")
        self._outbox = shared.outbox
        self._store = store
        self._datagram_bytes = self._outbox.room
        self._unpushed: dict[bytes, tuple[Span, ...]] = {}
        """The keys for the next push, each with the dots it covers."""
        self._next_push = 0
        """Earliest time of the next push."""
        self._member_contexts: dict[str, CausalContext] = {}
        """The latest known causal context of each member."""
        self._waiting: list[tuple[Fragment, bool]] = []
        """Fragments that depend on a missing batch, each with a flag for whether to forward it."""
        self._pull_candidates: dict[str, CausalContext | None] = {}
        """Members that may have updates missing here, each with its causal context if known."""
        self._latest_sessions: dict[str, tuple[int, int]] = {}
        """The epoch and the latest session number of each requester, for replay protection."""
        self._session = self._random.getrandbits(32)
        self._pull_source: str | None = None
        self._window = INITIAL_WINDOW_DATAGRAMS
        self._pull_immediately = True
        """Whether the missing updates are too old to arrive by push, as they are after startup. If
        so, the next pull starts without a delay.
        """
        self._pull_made_progress = False
        self._to_prune: list[bytes] = []
        self._cached_hash: tuple[int, bytes] = (-1, b"")
        self._mismatch = -1, 0
        """The store version at which a member reported different leaves, and the time of the first
        such report.
        """
        self._reported_repairs = 0
        self._warnings = shared.warnings
        self._work = shared.work
        self._cached_context: tuple[int, CausalContext] = (-1, CausalContext())
        self.baselines = Baselines(shared, store)
        self.stability = Stability(
            shared, store, reconnect, expected, absences, self._on_log_truncated
        )
        self.name_expiry = NameExpiry(shared, store, endings)
        self.range_sync_client = RangeSyncClient(
            shared, store, self._next_session, self._on_range_sync_done
        )
        self.range_sync_server = RangeSyncServer(shared, store)

    def _on_log_truncated(self, now: int) -> None:
        """Garbage-collect the state that grows with the number of restarts."""
        self.baselines.maybe_rebase()
        if self._store.lanes is not None and self._store.lanes.tombstones:
            self._work.add("lanes")
        self.name_expiry.drop_expired_names(now)

    # The hash piggybacked on probes.

    def hash(self) -> bytes:
        """Return a digest of the causal context, followed by a shorter digest of the leaves.

        The first `CONTEXT_HASH_BYTES` bytes match on two members exactly when they have seen the
        same updates. The remaining bytes should then match too; a mismatch indicates corruption.
        """
        if self._cached_hash[0] != self._store.version:
            seen = blake2b(self._store.context.fingerprint(), digest_size=CONTEXT_HASH_BYTES)
            self._cached_hash = (self._store.version, seen.digest())
        return self._cached_hash[1] + self._store.hashes.tag()

    # Push.

    @property
    def has_unpushed_writes(self) -> bool:
        """Whether any local writes are waiting for the next push."""
        return bool(self._unpushed or self._store.unsent)

    def queue_local_writes(self, now: int) -> None:
        """Queue new local writes, and push them immediately unless the last push was too recent."""
        for key, covered in self._store.take_unsent().items():
            self._queue(key, covered, now)
            self.stability.schedule_truncation(now)
        if now >= self._next_push and self._membership.others():
            # Pushing now saves the extra wakeup for the push timer.
            self.push(now)

    def flush(self, now: int) -> None:
        """Push all local writes immediately."""
        self.queue_local_writes(now)
        self.push(now)

    def _queue(self, key: bytes, covered: tuple[Span, ...], now: int) -> None:
        self._unpushed[key] = self._unpushed.get(key, ()) + covered
        if "push" not in self._timers:
            # Without known members, hold the writes briefly for the first response to the join
            # request.
            alone = not self._membership.others()
            at = now + self._timing.push_delay if alone else max(now, self._next_push)
            self._timers.set("push", at, self.push)

    def push(self, now: int) -> None:
        """Send the queued keys to all members, or to a few random members that forward them if a
        direct push would take too many datagrams.
        """
        self._timers.stop("push")
        self._next_push = now + self._timing.push_delay
        keys, self._unpushed = self._unpushed, {}
        others = self._membership.others()
        if not keys or not others:
            return
        if any(member.name not in self._member_contexts for member in others):
            self._store.batches.relist_truncated()
        fragments, _ = self._encode_fragments(keys, MAX_PUSH_DATAGRAMS)
        datagrams = sum(1 + len(fragment) // self._datagram_bytes for fragment in fragments)
        fanout = self._timing.gossip_fanout
        to_all = len(others) <= fanout or len(others) * datagrams <= MAX_DIRECT_PUSH_DATAGRAMS
        if not to_all:
            others = self._random.sample(others, fanout)
        end = DeltaEnd.DONE if to_all else DeltaEnd.PARTIAL
        for member in others:
            for fragment in fragments:
                self._outbox.send_message(member, Delta(0, end, fragment))
        self._next_push = max(
            self._next_push, now + PUSH_DELAY_PER_DATAGRAM_NS * datagrams * len(others)
        )

    def _encode_fragments(
        self, keys: dict[bytes, tuple[Span, ...]], limit: int
    ) -> tuple[list[bytes], bool]:
        """Encode the current values of `keys` in about `limit` datagrams.

        Returns:
            The fragments, and whether they include all the keys.
        """
        context_bytes = len(self._store.summary())
        # Every fragment repeats the causal context. If the context is large, let fragments exceed a
        # datagram so that it does not dominate the payload.
        size = (
            self._datagram_bytes
            if context_bytes <= self._datagram_bytes // 2
            else 4 * context_bytes
        )
        fragments: list[bytes] = []
        remaining = len(keys)
        for included, fragment in self._store.fragments(keys, size):
            if limit <= 0:
                break
            fragments.append(fragment)
            remaining -= len(included)
            limit -= min(INITIAL_WINDOW_DATAGRAMS, 1 + len(fragment) // self._datagram_bytes)
        return fragments or [self._store.summary()], not remaining

    # Pull.

    def on_hash(
        self, name: str, epoch: int, remote_hash: bytes, local_hash: bytes, now: int
    ) -> None:
        """Compare the data hash of member `name` with `local_hash`, and pull or repair as
        needed.
        """
        store = self._store
        if store.comparer.progress is not None:
            self.range_sync_client.resume(name, now)
        if (
            remote_hash != local_hash
            and remote_hash[:CONTEXT_HASH_BYTES] != local_hash[:CONTEXT_HASH_BYTES]
        ):
            self._schedule_pull(name, None, now)
            return
        if self._cached_context[0] != store.version:
            self._cached_context = store.version, store.context.copy()
        if self._member_contexts.get(name) is not self._cached_context[1]:
            self._record_context(name, epoch, self._cached_context[1], now)
        elif store.log or store.unlogged:
            self.stability.schedule_truncation(now)
        if remote_hash == local_hash or NOT_HASHED in (
            remote_hash[CONTEXT_HASH_BYTES:],
            local_hash[CONTEXT_HASH_BYTES:],
        ):
            return
        version, since = self._mismatch
        if version != self._store.version:
            self._mismatch = self._store.version, now
        elif now - since >= REPAIR_DELAY_NS and (member := self._membership.get(name)) is not None:
            self.range_sync_client.repair(member, now)

    def _schedule_pull(self, name: str, context: CausalContext | None, now: int) -> None:
        """Schedule a pull, because member `name` may have updates that are missing here."""
        self._pull_candidates[name] = context
        if self._pull_source is None and "pull" not in self._timers:
            delay = 0 if self._pull_immediately else self._timing.pull_delay
            self._timers.set("pull", now + delay, self._catch_up)

    def _catch_up(self, now: int) -> None:
        """Pull from the first member that is still ahead, now that pushes have had time to
        arrive.
        """
        candidates, self._pull_candidates = self._pull_candidates, {}
        for name, context in candidates.items():
            if context is None or not self._store.context.covers(context):
                member = self._membership.get(name)
                if member is None or not member.state.running:
                    continue
                # The chunked message in flight may contain everything that is missing.
                if self._outbox.chunks.is_arriving(name):
                    self._pull_candidates = candidates
                    self._timers.set("pull", now + self._timing.pull_timeout, self._catch_up)
                else:
                    self._window = INITIAL_WINDOW_DATAGRAMS
                    self._pull(member, now)
                return

    def _pull(self, member: Claim, now: int) -> None:
        self._pull_source = member.name
        self._pull_made_progress = self._pull_immediately = False
        pull = Pull(self._next_session(), self._window, self._store.summary())
        self._outbox.send_message(member, pull)
        self._timers.set("pull", now + self._timing.pull_timeout, self._on_pull_timeout)

    def _next_session(self) -> int:
        self._session += 1
        return self._session

    def _on_range_sync_done(self, name: str, context: CausalContext | None, now: int) -> None:
        """Finish a range sync with member `name`, and pull any updates made in the meantime.
        `context` is the last causal context received from the member, if any.
        """
        member = self._membership.get(name)
        if self._store.comparer.repaired > self._reported_repairs and member is not None:
            self._warnings.warn("repaired", now, member.address, member.name)
        self._reported_repairs = self._store.comparer.repaired
        self._to_prune = list(self._store.extra)
        self._prune(now)
        if context is None or not self._store.context.covers(context):
            self._pull_immediately = True
            self._schedule_pull(name, context, now)

    def _on_pull_timeout(self, now: int) -> None:
        """Handle a timeout while waiting for the next datagram of a pull response.

        Pull again if part of the response arrived; otherwise leave the retry to the next probe. The
        timeout is extended while a chunked message is arriving.
        """
        name = self._pull_source
        if name is not None and self._outbox.chunks.is_arriving(name):
            self._timers.set("pull", now + self._timing.pull_timeout, self._on_pull_timeout)
            return
        self._pull_source = None
        member = self._membership.get(name) if name is not None else None
        if self._pull_made_progress and member is not None and member.state.running:
            self._window = next_window(lossless=False)
            self._pull(member, now)
        elif self._pull_candidates:
            self._catch_up(now)

    def on_pull(self, pull: Pull, sender: Claim, now: int) -> bool:
        """Send `sender` the updates it is missing, and schedule a pull if `sender` is ahead.

        A small request triggers a large response, so a replayed request could be used for
        amplification. Each session is therefore served only once, and the last
        `REPLAY_WINDOW_SESSIONS` session numbers are rejected.

        Returns:
            False if the request is a replay.
        """
        # A pull without a session is meant to get a single datagram, so it needs no replay check.
        if pull.session and self._is_replay(sender, pull.session):
            return False
        remote_context = self.receive_context(sender.name, sender.epoch, pull.context, now)
        needs_range_sync = self._store.is_behind(remote_context)
        missing = (
            Missing({}, more=False) if needs_range_sync else self._store.missing(remote_context)
        )
        fragments, all_sent = self._encode_fragments(
            missing.keys, max(1, min(MAX_WINDOW_DATAGRAMS, pull.window))
        )
        is_split = missing.more or not all_sent or len(fragments) > 1
        if is_split and not remote_context.covers(
            required_dots(self._store.batches.global_dependencies())
        ):
            # The receiver would reject every fragment, because each depends on batches in the rest.
            fragments, needs_range_sync = self._encode_fragments({}, 1)[0], True
        if not pull.session and len(fragments[0]) > self._datagram_bytes:
            fragments, all_sent = [self._store.summary()], False
        if needs_range_sync:
            end = DeltaEnd.NEEDS_RANGE_SYNC
        elif missing.more or not all_sent:
            end = DeltaEnd.MORE_AVAILABLE
        else:
            end = DeltaEnd.DONE
        for fragment in fragments[:-1]:
            self._outbox.send_message(sender, Delta(pull.session, DeltaEnd.PARTIAL, fragment))
        self._outbox.send_message(sender, Delta(pull.session, end, fragments[-1]))
        return True

    def _is_replay(self, sender: Claim, session: int) -> bool:
        epoch, latest = self._latest_sessions.get(sender.name, (sender.epoch, 0))
        if epoch == sender.epoch and latest - REPLAY_WINDOW_SESSIONS < session <= latest:
            return True
        self._latest_sessions[sender.name] = (sender.epoch, session)
        return False

    def on_range_sync_request(
        self, request: RangeHashRequest | RangeRequest, sender: Claim, now: int
    ) -> bool:
        """Pass a range sync request to the server. Return False if the request is a replay."""
        if self._is_replay(sender, request.session):
            return False
        if isinstance(request, RangeHashRequest):
            self.range_sync_server.on_compare(request, sender.name, now)
        else:
            self.range_sync_server.on_fetch(request, sender.name, now)
        return True

    def on_delta(self, delta: Delta, sender: str, epoch: int, now: int) -> None:
        """Merge a delta, and forward its new updates if it was pushed to only a few members.

        Other new updates are forwarded only if their key is already queued. The fragment for such a
        key will include these updates, so it must also cover their dots.
        """
        fragment = self._decode(delta.fragment)
        pending = [(fragment, delta.session == 0 and delta.end == DeltaEnd.PARTIAL)]
        while pending:
            current, forward = pending.pop()
            if self._store.lacks_batches(current):
                if current is not fragment or len(delta.fragment) <= self._datagram_bytes:
                    self._waiting = [
                        *self._waiting[1 - MAX_BUFFERED_FRAGMENTS :],
                        (current, forward),
                    ]
            elif self._merge(current, now, forward=forward):
                pending, self._waiting = pending + self._waiting, []
        self._record_context(sender, epoch, fragment.known, now)
        if delta.session == self._session and self._pull_source == sender:
            self._advance_pull(delta.end, now)

    def _merge(self, fragment: Fragment, now: int, *, forward: bool) -> bool:
        """Merge `fragment` into the store, and return whether it contained new updates."""
        seen = self._store.context.copy()
        self._store.join(fragment)
        for key, events in fragment.covered_by_key():
            if forward or key in self._unpushed:
                new_dots = tuple(CausalContext(events).beyond(seen))
                if new_dots:
                    self._queue(key, new_dots, now)
        return not seen.covers(self._store.context)

    def _advance_pull(self, end: int, now: int) -> None:
        """Continue the current pull after merging a datagram of its response."""
        self._pull_made_progress = True
        if end == DeltaEnd.PARTIAL:
            self._timers.set("pull", now + self._timing.pull_timeout, self._on_pull_timeout)
            return
        name, self._pull_source = self._pull_source, None
        self._timers.stop("pull")
        # Per-key contexts become redundant only once the store's context is complete.
        if end == DeltaEnd.DONE:
            self._to_prune = list(self._store.extra)
            self._prune(now)
        member = self._membership.get(name) if name is not None else None
        if end == DeltaEnd.NEEDS_RANGE_SYNC and member is not None:
            self.range_sync_client.begin(member, now)
        elif end == DeltaEnd.MORE_AVAILABLE and member is not None:
            self._window = next_window(lossless=True)
            self._pull(member, now)
        elif self._pull_candidates:
            self._catch_up(now)

    def _prune(self, now: int) -> None:
        """Drop the per-key contexts that the store no longer needs.

        After the first pull every key has such a context, so the work is done in slices.
        """
        self._store.prune(self._to_prune[-MAX_PRUNED_KEYS_PER_SLICE:])
        del self._to_prune[-MAX_PRUNED_KEYS_PER_SLICE:]
        if self._to_prune:
            self._timers.set("prune", now + 1, self._prune)

    def _decode(self, data: bytes) -> Fragment:
        try:
            fragment = self._store.read(data)
        except CrdtError:
            raise Dropped("malformed") from None
        # Merging a full state would remove the keys it omits, so a delta must never claim to be
        # one.
        if fragment.complete:
            raise Dropped("malformed")
        return fragment

    # Replication progress of other members.

    def receive_context(self, name: str, epoch: int, context: bytes, now: int) -> CausalContext:
        """Decode, record and return the causal context sent by member `name`.

        Schedule a pull if the member is ahead.
        """
        remote_context = self._decode(context).known
        self._record_context(name, epoch, remote_context, now)
        return remote_context

    def _record_context(self, name: str, epoch: int, context: CausalContext, now: int) -> None:
        """Record the causal context of member `name`, if `epoch` is its current epoch.

        A restarted member may have lost data, so a context is valid for a single epoch only.
        """
        member = self._membership.get(name)
        if member is None or member.epoch != epoch:
            # Ignoring unknown senders bounds this state by the size of the member table.
            return
        known = self._member_contexts.get(name)
        if known is None:
            self._store.batches.relist_truncated()
        if known is None or context.covers(known):
            self._member_contexts[name] = context
            self.stability.record_context(name, context, now)
        if not self._store.context.covers(context):
            self._schedule_pull(name, context, now)

    def seen_by(self, name: str) -> CausalContext | None:
        """Return the latest known causal context of member `name`, or None."""
        return self._member_contexts.get(name)

    def held_by(self, context: CausalContext) -> tuple[str, ...]:
        """Return the other live members known to have every update in `context`."""
        others = (member.name for member in self._membership.others())
        return tuple(
            name
            for name in others
            if name in self._member_contexts and self._member_contexts[name].covers(context)
        )

    def is_held_by_all(self, now: int) -> bool:
        """Return whether every member that counts for stability is known to hold all local data."""
        context = self._store.context
        if not context:
            return True
        is_complete = len(self.held_by(context)) == len(self._membership.others())
        return is_complete and not self.stability.is_waiting(now)

    def request_acks(self, now: int) -> None:
        """Push all queued writes and request acknowledgements.

        Every member not yet known to hold all local data is sent a pull without a session, and
        responds with its causal context.
        """
        self.flush(now)
        holders = self.held_by(self._store.context)
        for member in self._membership.others():
            if member.name not in holders:
                self._outbox.send_message(member, Pull(0, 1, self._store.summary()))

    def forget(self, name: str) -> None:
        """Discard all state about a member that is gone or has restarted."""
        self._member_contexts.pop(name, None)
        self._pull_candidates.pop(name, None)
        self._latest_sessions.pop(name, None)
        self.stability.forget(name)
        self.baselines.forget(name)
        self.range_sync_client.forget(name)
        self.range_sync_server.forget(name)
