"""Replication of the data: new writes are pushed, missed ones are pulled.

*Push.* A local write goes to all members at once. Where that takes too many datagrams, it goes to a
few, and a member that receives an event for the first time pushes it in the same way: most have it
within a few round trips. A push is neither acknowledged nor repeated.

*Pull.* A hash of the causal context rides on every probe. Where it differs, and still does after a
moment, a member sends its context, and the answer is exactly what that lacks, in a window of
datagrams. Each holds whole keys, the context they were read under, and the events it closes, so
datagrams may be lost, doubled and reordered. A converged cluster spends nothing on data.

What makes this correct is the join in `crdt.kernel`: see there, and `docs/architecture.md`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from hashlib import blake2b

from coterie.crdt import CausalContext, CrdtError, Store
from coterie.crdt.batch import Missing, needed
from coterie.crdt.context import Span
from coterie.crdt.fragment import Fragment
from coterie.gossip.member import Claim
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import HASH_BYTES, Compare, Delta, Fetch, Pull

from .absences import Absences
from .baselines import Baselines
from .expiry import Endings
from .flow_control import WINDOW, WINDOW_MAX, next_window
from .name_expiry import NameEndings
from .range_sync_client import Comparisons
from .range_sync_server import Differences
from .stability import Stability

SEEN_BYTES = 6
"""The part of `hash` that stands for the causal context. Among a million hashes a day, two of
different contexts are equal once in 700,000 years."""

NOT_HASHED = bytes(HASH_BYTES - SEEN_BYTES)
"""The other part, until all leaves are hashed."""

REPAIR_AFTER = 10 * SECOND
"""How long a member has to have other data, though it has seen the same events, before that is
repaired. Nothing that is under way lasts so long."""

DIRECT_DATAGRAMS = 1024
"""The most datagrams of a push that goes to all members: some 20 ms of work, less than what counts
as a pause of this process. Each member gets one copy then, where a push that is passed on comes
three times; and to take in a copy costs twenty times as much as to send it."""

PAUSE_EACH = MILLISECOND // 20
"""The least time to the next push for each datagram of the last one: a member that writes all the
time has half of it for other work."""

PUSH_DATAGRAMS = 16
"""The most datagrams in one push; the rest is left to be pulled, at the receiver's pace."""

RECENT = 1024
"""The last session numbers of a member that count as replays: minutes of the busiest member. An
older number is answered: otherwise one forged pull with a huge number would silence the real member
for ever."""

PRUNED = 1000
"""The contexts of single keys that are looked at in one step, which takes some milliseconds."""

WAITING = 64
"""The most messages that wait for a batch which other members have pushed too. Each is a datagram
at most; the others are pulled."""


class Replication:
    """Keeps one member's store in step with the others'."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        reconnect: Reconnect,
        expected: Callable[[], Collection[str]],
        absences: Absences,
        endings: Endings,
    ) -> None:
        """`expected` gives the names of all members that may have what this one wrote."""
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Replication)
        self._random = shared.random.stream("replication")
        self._outbox = shared.outbox
        self._store = store
        self._room = self._outbox.room
        self._unpushed: dict[bytes, tuple[Span, ...]] = {}
        """The keys to push next, with the events that they close."""
        self._next_push = 0
        """The earliest time of the next push."""
        self._seen: dict[str, CausalContext] = {}
        """What each member is known to have seen."""
        self._waiting: list[tuple[Fragment, bool]] = []
        """The messages that need a batch which is not here yet, and whether they were pushed."""
        self._behind: dict[str, CausalContext | None] = {}
        """The members that may have what this one lacks, with their contexts where these are known.
        """
        self._answered: dict[str, tuple[int, int]] = {}
        """The boot and the latest session number of each member that pulled."""
        self._session = self._random.getrandbits(32)
        self._pulling: str | None = None
        self._window = WINDOW
        self._lacks_old = True
        """Whether this member still lacks what was written before it started: no push brings it."""
        self._progress = False
        self._to_prune: list[bytes] = []
        self._hashed: tuple[int, bytes] = (-1, b"")
        self._differs = -1, 0
        """The version of the store at which a member had other leaves, and since when."""
        self._repaired = 0
        self._troubles = shared.troubles
        self._work = shared.work
        self._context: tuple[int, CausalContext] = (-1, CausalContext())
        self.baselines = Baselines(shared, store)
        self.stability = Stability(shared, store, reconnect, expected, absences, self._has_cut)
        self.name_endings = NameEndings(shared, store, endings)
        self.comparisons = Comparisons(shared, store, self._next_session, self._compared)
        self.differences = Differences(shared, store)

    def _has_cut(self, now: int) -> None:
        """The log was cut: tidy what grows with the number of boots."""
        self.baselines.look()
        if self._store.lanes is not None and self._store.lanes.tombstones:
            self._work.add("lanes")
        self.name_endings.look(now)

    # The hash that probes carry.

    def hash(self) -> bytes:
        """The hash of the causal context, `SEEN_BYTES` long, and a shorter one of the leaves: the
        first is equal on two members exactly when they have seen the same events, and then the
        second should be too.
        """
        if self._hashed[0] != self._store.version:
            seen = blake2b(self._store.context.fingerprint(), digest_size=SEEN_BYTES)
            self._hashed = (self._store.version, seen.digest())
        return self._hashed[1] + self._store.hashes.tag()

    # Push.

    @property
    def has_to_push(self) -> bool:
        """Whether local writes wait for the next push."""
        return bool(self._unpushed or self._store.unsent)

    def gather(self, now: int) -> None:
        """Queue local writes for the next push: at once, or with others soon after the last one."""
        for key, slots in self._store.take_unsent().items():
            self._queue(key, slots, now)
            self.stability.look_soon(now)
        if now >= self._next_push and self._membership.others():
            self.push(now)  # in this step, and not in one of its own

    def flush(self, now: int) -> None:
        """Push all local writes immediately."""
        self.gather(now)
        self.push(now)

    def _queue(self, key: bytes, slots: tuple[Span, ...], now: int) -> None:
        self._unpushed[key] = self._unpushed.get(key, ()) + slots
        if "push" not in self._timers:
            # While this member is alone it waits, for the first one that answers its join.
            alone = not self._membership.others()
            at = now + self._timing.push_delay if alone else max(now, self._next_push)
            self._timers.set("push", at, self.push)

    def push(self, now: int) -> None:
        """Send the queued keys to all members, or where that takes many datagrams, to a few that
        are chosen at random and pass them on.
        """
        self._timers.stop("push")
        self._next_push = now + self._timing.push_delay
        keys, self._unpushed = self._unpushed, {}
        others = self._membership.others()
        if not keys or not others:
            return
        if any(other.name not in self._seen for other in others):
            self._store.batches.doubt()
        fragments, _ = self._fragments(keys, PUSH_DATAGRAMS)
        datagrams = sum(1 + len(fragment) // self._room for fragment in fragments)
        fanout = self._timing.gossip_fanout
        to_all = len(others) <= fanout or len(others) * datagrams <= DIRECT_DATAGRAMS
        if not to_all:
            others = self._random.sample(others, fanout)
        for other in others:
            for fragment in fragments:
                self._outbox.send_message(other, Delta(0, int(to_all), fragment))
        self._next_push = max(self._next_push, now + PAUSE_EACH * datagrams * len(others))

    def _fragments(
        self, keys: dict[bytes, tuple[Span, ...]], limit: int
    ) -> tuple[list[bytes], bool]:
        """The current values of these keys in fragments, about `limit` datagrams in all; and
        whether all keys are in them.
        """
        context = len(self._store.summary())
        # Each fragment repeats our context: where that is wide, fragments exceed a datagram.
        size = self._room if context <= self._room // 2 else 4 * context
        fragments: list[bytes] = []
        left = len(keys)
        for part, fragment in self._store.fragments(keys, size):
            if limit <= 0:
                break
            fragments.append(fragment)
            left -= len(part)
            limit -= min(WINDOW, 1 + len(fragment) // self._room)
        return fragments or [self._store.summary()], not left

    # Pull.

    def on_hash(self, name: str, epoch: int, data: bytes, mine: bytes, now: int) -> None:
        """A member has told the hash of its data; `mine` is that of ours."""
        store = self._store
        if store.comparer.progress is not None:
            self.comparisons.resume(name, now)
        if data != mine and data[:SEEN_BYTES] != mine[:SEEN_BYTES]:
            self._fall_behind(name, None, now)
            return
        if self._context[0] != store.version:
            self._context = store.version, store.context.copy()
        if self._seen.get(name) is not self._context[1]:
            self._note(name, epoch, self._context[1], now)
        elif store.log or store.unlogged:
            self.stability.look_soon(now)
        if data == mine or NOT_HASHED in (data[SEEN_BYTES:], mine[SEEN_BYTES:]):
            return
        version, since = self._differs
        if version != self._store.version:
            self._differs = self._store.version, now
        elif now - since >= REPAIR_AFTER and (other := self._membership.get(name)) is not None:
            self.comparisons.repair(other, now)

    def _fall_behind(self, name: str, context: CausalContext | None, now: int) -> None:
        """A member may have what this one lacks: compare again after `pull_delay`."""
        self._behind[name] = context
        if self._pulling is None and "pull" not in self._timers:
            delay = 0 if self._lacks_old else self._timing.pull_delay
            self._timers.set("pull", now + delay, self._catch_up)

    def _catch_up(self, now: int) -> None:
        """Pull from a member that had more, unless that was pushed in the meantime."""
        behind, self._behind = self._behind, {}
        for name, context in behind.items():
            if context is None or not self._store.context.covers(context):
                other = self._membership.get(name)
                if other is None or not other.state.running:
                    continue
                if self._outbox.chunks.is_arriving(name):  # a large value, which may be all
                    self._behind = behind
                    self._timers.set("pull", now + self._timing.pull_timeout, self._catch_up)
                else:
                    self._window = WINDOW
                    self._pull(other, now)
                return

    def _pull(self, other: Claim, now: int) -> None:
        self._pulling = other.name
        self._progress = self._lacks_old = False
        pull = Pull(self._next_session(), self._window, self._store.summary())
        self._outbox.send_message(other, pull)
        self._timers.set("pull", now + self._timing.pull_timeout, self._pull_expired)

    def _next_session(self) -> int:
        self._session += 1
        return self._session

    def _compared(self, name: str, context: CausalContext | None, now: int) -> None:
        """All keys were compared with those of a member, which had then seen `context`, if it told:
        the rest can be pulled.
        """
        other = self._membership.get(name)
        if self._store.comparer.repaired > self._repaired and other is not None:
            self._troubles.tell("repaired", now, other.address, other.name)
        self._repaired = self._store.comparer.repaired
        self._to_prune = list(self._store.extra)
        self._prune(now)
        if context is None or not self._store.context.covers(context):
            self._lacks_old = True
            self._fall_behind(name, context, now)

    def _pull_expired(self, now: int) -> None:
        """No further datagram of the answer came in time: pull again if there were some, else leave
        it to the next probe. A large value takes longer than that, and is waited for.
        """
        name = self._pulling
        if name is not None and self._outbox.chunks.is_arriving(name):
            self._timers.set("pull", now + self._timing.pull_timeout, self._pull_expired)
            return
        self._pulling = None
        other = self._membership.get(name) if name is not None else None
        if self._progress and other is not None and other.state.running:
            self._window = next_window(whole=False)
            self._pull(other, now)
        elif self._behind:
            self._catch_up(now)

    def on_pull(self, pull: Pull, sender: Claim, now: int) -> bool:
        """Send a member what it lacks; if it has what this one lacks, pull in turn. False for a
        replay.

        Each session is answered once, and none that is older than another by less than `RECENT`: a
        small pull brings a large answer, and a recorded one could be sent again.
        """
        if pull.session and self._is_replay(sender, pull.session):
            return False  # without a session it gets one datagram only
        theirs = self.learn(sender.name, sender.epoch, pull.context, now)
        behind = self._store.is_behind(theirs)
        missing = Missing({}, more=False) if behind else self._store.missing(theirs)
        fragments, all_sent = self._fragments(missing.keys, max(1, min(WINDOW_MAX, pull.window)))
        is_split = missing.more or not all_sent or len(fragments) > 1
        if is_split and not theirs.covers(needed(self._store.batches.unclear())):
            # The receiver would reject each fragment for lack of the batches in the others.
            fragments, behind = self._fragments({}, 1)[0], True
        if not pull.session and len(fragments[0]) > self._room:
            fragments, all_sent = [self._store.summary()], False
        rest = 3 if behind else 2 if missing.more or not all_sent else 1
        for fragment in fragments[:-1]:
            self._outbox.send_message(sender, Delta(pull.session, 0, fragment))
        self._outbox.send_message(sender, Delta(pull.session, rest, fragments[-1]))
        return True

    def _is_replay(self, sender: Claim, session: int) -> bool:
        boot, latest = self._answered.get(sender.name, (sender.epoch, 0))
        if boot == sender.epoch and latest - RECENT < session <= latest:
            return True
        self._answered[sender.name] = (sender.epoch, session)
        return False

    def on_compare(self, request: Compare | Fetch, sender: Claim, now: int) -> bool:
        """Tell a member how our keys differ from its own. False for a replay."""
        if self._is_replay(sender, request.session):
            return False
        if isinstance(request, Compare):
            self.differences.on_compare(request, sender.name, now)
        else:
            self.differences.on_fetch(request, sender.name, now)
        return True

    def on_delta(self, delta: Delta, sender: str, epoch: int, now: int) -> None:
        """Join what a member sent; push on what is news, if it was pushed to a few.

        News that was pulled is pushed on only with a key that is queued anyway: the fragment will
        contain these events too, and has to close them.
        """
        fragment = self._decode(delta.fragment)
        left = [(fragment, delta.session == 0 and not delta.end)]
        while left:
            each, pushed = left.pop()
            if self._store.lacks_batches(each):
                if each is not fragment or len(delta.fragment) <= self._room:
                    self._waiting = [*self._waiting[1 - WAITING :], (each, pushed)]
            elif self._join(each, now, pushed=pushed):
                left, self._waiting = left + self._waiting, []
        self._note(sender, epoch, fragment.known, now)
        if delta.session == self._session and self._pulling == sender:
            self._advance(delta.end, now)

    def _join(self, fragment: Fragment, now: int, *, pushed: bool) -> bool:
        """Join a message; whether it had news."""
        seen = self._store.context.copy()
        self._store.join(fragment)
        for key, events in fragment.events():
            if pushed or key in self._unpushed:
                news = tuple(CausalContext(events).beyond(seen))
                if news:
                    self._queue(key, news, now)
        return not seen.covers(self._store.context)

    def _advance(self, end: int, now: int) -> None:
        """A datagram of the answer to our pull was joined."""
        self._progress = True
        if end == 0:
            self._timers.set("pull", now + self._timing.pull_timeout, self._pull_expired)
            return
        name, self._pulling = self._pulling, None
        self._timers.stop("pull")
        if end == 1:  # only now is the context complete, so that there is something to prune
            self._to_prune = list(self._store.extra)
            self._prune(now)
        other = self._membership.get(name) if name is not None else None
        if end == 3 and other is not None:
            self.comparisons.begin(other, now)
        elif end == 2 and other is not None:
            self._window = next_window(whole=True)
            self._pull(other, now)
        elif self._behind:
            self._catch_up(now)

    def _prune(self, now: int) -> None:
        """Drop the contexts of single keys that the store does not need any more. After a first
        pull there is one for each key, so this takes a part of them at a time.
        """
        self._store.prune(self._to_prune[-PRUNED:])
        del self._to_prune[-PRUNED:]
        if self._to_prune:
            self._timers.set("prune", now + 1, self._prune)

    def _decode(self, data: bytes) -> Fragment:
        try:
            fragment = self._store.read(data)
        except CrdtError:
            raise Dropped("malformed") from None
        if fragment.complete:  # only a complete state covers keys that it does not name
            raise Dropped("malformed")
        return fragment

    # What other members hold.

    def learn(self, name: str, epoch: int, context: bytes, now: int) -> CausalContext:
        """The causal context that a member sent; what this one lacks of it is pulled soon."""
        theirs = self._decode(context).known
        self._note(name, epoch, theirs, now)
        return theirs

    def _note(self, name: str, epoch: int, context: CausalContext, now: int) -> None:
        """Note what a member has seen in this boot; a later boot may not hold it any more."""
        member = self._membership.get(name)
        if member is None or member.epoch != epoch:
            return  # what is kept of others is bounded by the table of members
        known = self._seen.get(name)
        if known is None:
            self._store.batches.doubt()
        if known is None or context.covers(known):
            self._seen[name] = context
            self.stability.note(name, context, now)
        if not self._store.context.covers(context):
            self._fall_behind(name, context, now)

    def seen_by(self, name: str) -> CausalContext | None:
        """What a member is known to have seen; None when nothing is known."""
        return self._seen.get(name)

    def held_by(self, context: CausalContext) -> tuple[str, ...]:
        """The other running members that are known to hold all of `context`."""
        others = (other.name for other in self._membership.others())
        return tuple(
            name for name in others if name in self._seen and self._seen[name].covers(context)
        )

    def is_held_by_all(self, now: int) -> bool:
        """Return whether every member that counts for stability is known to hold all local data."""
        context = self._store.context
        if not context:
            return True
        is_complete = len(self.held_by(context)) == len(self._membership.others())
        return is_complete and not self.stability.is_waiting(now)

    def solicit(self, now: int) -> None:
        """Push what is queued, and request an acknowledgement: a pull without a session makes each
        member that is not known to hold all of our data answer with its context.
        """
        self.flush(now)
        holders = self.held_by(self._store.context)
        for other in self._membership.others():
            if other.name not in holders:
                self._outbox.send_message(other, Pull(0, 1, self._store.summary()))

    def forget(self, name: str) -> None:
        """Drop what is known of a member that is gone or restarted."""
        self._seen.pop(name, None)
        self._behind.pop(name, None)
        self._answered.pop(name, None)
        self.stability.forget(name)
        self.baselines.forget(name)
        self.comparisons.forget(name)
        self.differences.forget(name)
