"""Compares the data of every replica with a model that does not merge.

The model is a list of all events of the run: the key of each, what it wrote, and the events that
its replica had seen by then. With a causal context, the list determines which writes live under a
key: those in the context, except where a later event in the context had seen the write and so
replaced it. The checker compares each replica with the model, key by key, as keys change.

No ready member may ever show a part of a batch. For each batch of a user, its events are kept with
their keys. A member that has seen one of these events for its key, as a write or as something that
was replaced, must have seen the others. Beside that, the users of random plans move amounts from
one place to another, so what a reader sees there adds up to zero at every moment.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

from coterie.crdt import CausalContext, LWWMap, PNCounter, Store
from coterie.crdt.context import Dot
from coterie.crdt.expiry import TENTH, lasting
from coterie.crdt.fragment import Entry, Write, union
from coterie.crdt.store import parse_key
from coterie.crdt.values import DELETED, ENDING
from coterie.gossip import Peer
from coterie.sim.environment.clocks import EPOCH
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.encryption import SealingChecker
from coterie.sim.invariants.exemptions import DURABLE_AFTER, Exemptions, Origin
from coterie.sim.invariants.lanes import LanesChecker
from coterie.sim.invariants.oracle import Oracle
from coterie.sim.value_paths import Place, same

DENSE = 64
"""Contexts of fewer events are all compared; of larger ones every second, from twice as many on
every third, and so on."""


class Happened(NamedTuple):
    """One event of the run."""

    key: bytes
    write: Write | None
    """The write; None for a removal."""
    seen: CausalContext
    """The context that its replica had for the key then, with the event itself."""
    place: int
    """Its position among the events of its key, in the order of time."""
    until: int | None
    """The virtual time until which the write lives, if it has an end."""
    origin: Origin


@dataclass(slots=True)
class Replica:
    """The data of one process, as the checker saw it last."""

    store: Store
    boot: int
    version: int = -1
    counted: int = 0
    """The last of its own events that the model has."""
    context: CausalContext = field(default_factory=CausalContext)
    live: dict[bytes, Entry] = field(default_factory=dict)
    touched: dict[bytes, None] = field(default_factory=dict)
    hidden: dict[bytes, None] = field(default_factory=dict)
    """The keys with writes that had ended by its clock."""
    unseen: dict[bytes, tuple[int, list[Dot]]] = field(default_factory=dict)
    """By key: how many of its events were examined, and which of these the replica lacked."""
    told: CausalContext = field(default_factory=CausalContext)
    """What others had seen with which it compared all keys: it has their removals before it has
    the events of these."""
    seen: deque[tuple[int, CausalContext]] = field(default_factory=deque)
    """Earlier contexts with their times, back to the latest one that must survive a crash."""
    ended: int | None = None


class DataChecker:
    """Checks the store of every process."""

    def __init__(
        self, sealing: SealingChecker, exemptions: Exemptions, oracle: Oracle, report: Report
    ) -> None:
        self._sealing = sealing
        self._exemptions = exemptions
        self._report = report
        self._events: dict[Dot, Happened] = {}
        self._by_key: dict[bytes, list[Dot]] = {}
        self._names: dict[str, str] = {}  # by replica: its host and boot, in words
        self._replicas: dict[int, Replica] = {}
        self._unsafe: dict[int, None] = {}
        self._by_context: dict[bytes, tuple[str, str, dict[bytes, Entry]]] = {}
        self._by_digest: dict[str, tuple[bytes, str]] = {}
        self.damaged: set[bytes] = set()
        """The keys that a process lost from its memory."""
        self._lanes = LanesChecker(exemptions, report)
        self.batches = BatchesChecker(oracle, report)

    # Called when something happens to a process.

    def booted(self, host: Host, peer: Peer, now: int) -> None:
        """A process started with the data on its disk."""
        before = self._replicas.get(host.index)
        store, process = peer.store, f"{host.name} in boot {host.boots}"
        if self._names.setdefault(store.replica, process) != process:
            detail = f"{process} has the same replica name as {self._names[store.replica]}"
            self._report("one-dot", host.name, now, detail)
        replica = Replica(store, host.boots, counted=store.context.last(store.replica))
        replica.touched.update(dict.fromkeys([*self._by_key, *store.entries]))
        self._replicas[host.index] = replica
        store.on_change = replica.touched.setdefault
        if before is not None and host.index not in self._unsafe and not host.diskless:
            replica.told = before.told
            self._survived(host, before, store.context, now)
        if host.disk.health.sync * SECOND <= DURABLE_AFTER:
            self._unsafe.pop(host.index, None)
        self.stepped(host, peer, now)

    def ended(self, host: Host, now: int) -> None:
        """A process crashed."""
        replica = self._replicas.get(host.index)
        if replica is not None:
            replica.ended = now

    def unsafe(self, host: Host) -> None:
        """The next crash of this host may lose data: its disk was exchanged, or has faults."""
        self._unsafe[host.index] = None

    def swapped(self, host: Host, other: Host) -> None:
        """Two hosts exchanged their disks: what is safe there has to be found by the other one."""
        replicas, pair = self._replicas, {host.index: other.index, other.index: host.index}
        replicas |= {to: replicas[index] for index, to in pair.items()}
        self._unsafe = {pair.get(index, index): None for index in self._unsafe}

    def _survived(self, host: Host, before: Replica, found: CausalContext, now: int) -> None:
        limit = (now if before.ended is None else before.ended) - DURABLE_AFTER
        safe = [context for at, context in before.seen if at <= limit]
        lost = [*safe[-1].beyond(found)] if safe else []
        self._report.checked("durable")
        if lost:
            self._report("durable", host.name, now, f"after a crash it lacks {self.words(lost)}")

    def wrote(self, host: Host, peer: Peer, now: int) -> None:
        """A user changed data: add each new event to the model."""
        store, replica = peer.store, self._replicas[host.index]
        log = store.log.get(store.replica, {})
        if replica.counted + 1 not in log:
            self._report("one-dot", host.name, now, "a change has no dot of its own")
        while (counter := replica.counted + 1) in log:
            replica.counted = counter
            dot, key = (store.replica, counter), log[counter]
            write = next((w for w in store.entries.get(key, ()) if w[1:3] == dot), None)
            seen = union(store.context, store.ahead(key))
            dots = self._by_key.setdefault(key, [])
            origin = self._exemptions.origin(host, dot, now)
            event = Happened(key, write, seen, len(dots), _end_of(write, store, now), origin)
            self._exemptions.updates += 1
            self._report.checked("one-dot")
            if self._events.setdefault(dot, event) is not event:
                self._report("one-dot", host.name, now, f"{self.word(dot)} exists twice")
                continue
            dots.append(dot)
            self._sealing.mark(parse_key(key)[0])
            if write is not None:
                self._sealing.mark(write[3])
            self._lanes.wrote(store, key, write, origin)

    # Comparing a store with the model.

    def stepped(self, host: Host, peer: Peer, now: int) -> None:
        """Check the keys that changed in the last step of a process."""
        replica, store = self._replicas[host.index], peer.store
        self._lanes.stepped(host, peer, now)
        dropped = [key for key in replica.hidden if key not in store.entries]
        replica.touched.update(dict.fromkeys(dropped))
        replica.hidden = dict(store.ends.hidden)
        if store.version == replica.version and not dropped:
            return
        if store.comparer.progress is not None and store.comparer.progress.known is not None:
            replica.told.merge(store.comparer.progress.known)
        context = store.context.copy()
        self._look_at_all(host, replica, context, now)
        replica.version = store.version
        replica.seen.append((now, context))
        while len(replica.seen) > 1 and replica.seen[1][0] <= now - DURABLE_AFTER:
            replica.seen.popleft()
        self.batches.look(host, peer, now)
        events = sum(high - low + 1 for _, low, high in context.spans())
        if events % (1 + events // DENSE) == 0 and not is_syncing(store):
            self._compare(host, peer, context, now)

    def _look_at_all(self, host: Host, replica: Replica, context: CausalContext, now: int) -> None:
        """Check every touched key."""
        self._report.checked("grows")
        if not context.covers(replica.context):
            lost = self.words([*replica.context.beyond(context)])
            self._report("grows", host.name, now, f"the causal context has lost {lost}")
        for key in replica.touched:
            self._look(host, replica, key, context, now)
        replica.touched.clear()
        replica.context = context

    def _look(
        self, host: Host, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> None:
        """Check the writes under a key, and those that are no longer there."""
        before = replica.live.get(key, ())
        entry = replica.live[key] = replica.store.entries.get(key, ())
        self._report.checked("authored", "gone", "kept")
        for write in entry:
            dot = write[1], write[2]
            event = self._events.get(dot)
            if event is None:
                self._report("authored", host.name, now, f"{self.word(dot)}: {write!r:.80}")
            elif event.key != key or not same(event.write, write):
                detail = f"{self.word(dot)} is {write!r:.60} here, and was {event.write!r:.60}"
                self._report("one-dot", host.name, now, detail)
            elif (killer := self._killer(event, dot, context)) is not None:
                detail = f"{self.word(dot)} lives, though {self.word(killer)} replaced it"
                if not self._is_exempt(key, now):
                    self._report("gone", host.name, now, detail)
            elif dot in replica.context and dot not in dots_of(before):
                detail = f"{self.word(dot)}, deleted here, came back"
                if not self._is_exempt(key, now):
                    self._report("gone", host.name, now, detail)
        ahead = replica.store.ahead(key)
        known = union(context, ahead) if ahead else context
        told = union(known, replica.told) if replica.told else known
        live = dots_of(entry)
        gone = [dot for dot in dots_of(before) if dot not in live]
        for dot in (*gone, *self._arrived(replica, key, context)):
            event = self._events.get(dot)
            if event is None or event.write is None or dot in live or self._is_over(event, now):
                continue
            kind = replica.store.schema.leaf_type(event.key)
            if dot in replica.store._floor and not kind.visible((event.write,)):
                continue  # a tombstone that went when all had seen it
            if self._killer(event, dot, told) is None and self._shows(replica, key, known, now):
                has_ttl = event.until is not None
                if self._is_exempt(key, now) or (
                    has_ttl and self._exemptions.most_clocks_were_wrong(event.origin.at)
                ):
                    continue
                detail = f"{self.word(dot)} was seen, nothing replaced it, and it is not there"
                self._report("kept", host.name, now, detail)

    def _is_exempt(self, key: bytes, now: int) -> bool:
        """Return whether members may disagree about a key until they have repaired it."""
        if key in self.damaged:
            self._report.exempt("the entry was damaged in memory")
            return True
        writes = [(self._events[dot], dot) for dot in self._by_key.get(key, ())]
        return any(
            self._exemptions.outlived_tombstone(put.origin, delete.origin, now)
            for delete, deleted in writes
            if delete.write is not None and delete.write[3] is DELETED
            for put, written in writes
            if put.write is not None and written not in delete.seen and deleted not in put.seen
        )

    def may_differ(self, store: Store, other: Store, now: int) -> bool:
        """Return whether two stores that have seen the same updates differ only in exempt keys."""
        return self._differs_in_exempt_keys(store, other.entries, now)

    def _differs_in_exempt_keys(self, store: Store, other: Mapping[bytes, Entry], now: int) -> bool:
        def visible(entries: Mapping[bytes, Entry], key: bytes) -> Entry:
            entry = lasting(entries.get(key, ()))
            return entry if entry and store.schema.leaf_type(key).visible(entry) else ()

        keys = sorted({*store.entries, *other})
        differing = [k for k in keys if not same(visible(store.entries, k), visible(other, k))]
        return bool(differing) and all(self._is_exempt(key, now) for key in differing)

    def _shows(self, replica: Replica, key: bytes, context: CausalContext, now: int) -> bool:
        """Whether a reader would see a leaf with all writes that live. A leaf that none sees goes
        when all replicas have it; where it goes too early, a write that it hid comes back.
        """
        events = [(dot, self._events[dot]) for dot in self._by_key.get(key, []) if dot in context]
        live = [
            event.write
            for dot, event in events
            if event.write is not None
            and self._killer(event, dot, context) is None
            and not self._is_over(event, now)
        ]
        entry = tuple(sorted(live, reverse=True))
        return not entry or replica.store.schema.leaf_type(key).visible(entry)

    def _is_over(self, event: Happened, now: int) -> bool:
        """Whether the time to live of a write has passed, whatever clocks show."""
        return event.until is not None and event.until <= now + self._exemptions.slack

    def _arrived(self, replica: Replica, key: bytes, context: CausalContext) -> list[Dot]:
        """The events of a key that entered the context since the key was last checked."""
        dots = self._by_key.get(key, [])
        upto, unseen = replica.unseen.get(key, (0, []))
        candidates = [*unseen, *dots[upto:]]
        replica.unseen[key] = len(dots), [dot for dot in candidates if dot not in context]
        return [dot for dot in candidates if dot in context]

    def _killer(self, event: Happened, dot: Dot, context: CausalContext) -> Dot | None:
        """The event in `context` that replaced this one: same key, and it had seen this one."""
        dots = self._by_key[event.key]
        for place in range(len(dots) - 1, event.place, -1):
            other = dots[place]
            if other in context and dot in self._events[other].seen:
                return other
        return None

    def _compare(self, host: Host, peer: Peer, context: CausalContext, now: int) -> None:
        """Equal contexts must have equal digests, and the reverse, at any times in the run."""
        seen = blake2b(repr([*context.spans()]).encode(), digest_size=16).digest()
        digest = peer.digest()
        if seen not in self._by_context:
            self._by_context[seen] = digest, host.name, dict(peer.store.entries)
        expected, other, entries = self._by_context[seen]
        self._report.checked("equal-state", "digest")
        if digest != expected and not self._differs_in_exempt_keys(peer.store, entries, now):
            detail = f"digest {digest}, but {expected} at {other} with the same causal context"
            self._report("equal-state", host.name, now, detail)
        same, other = self._by_digest.setdefault(digest, (seen, host.name))
        if same != seen:
            detail = f"digest {digest}, as at {other} with another causal context"
            self._report("digest", host.name, now, detail)

    def examine(self, host: Host, peer: Peer, now: int) -> None:
        """Check all keys, changed or not."""
        replica = self._replicas.get(host.index)
        if replica is not None and replica.store is peer.store and not host.paused:
            replica.touched.update(dict.fromkeys([*self._by_key, *peer.store.entries]))
            self._look_at_all(host, replica, peer.store.context.copy(), now)

    def held(self, host: Host, peer: Peer, hosts: Sequence[Host], now: int) -> None:
        """Check which changes a process believes others to hold: each other that is still in the
        same boot must hold them.
        """
        seen = peer._replication._seen
        for other in hosts if seen else ():
            context, there = seen.get(other.member), other.peer
            known = peer._membership.get(other.member)
            if context is None or known is None or there is None:
                continue
            me = there._membership.me
            if (known.epoch, known.key) == (me.epoch, me.key):
                self._report.checked("held")
                lacks = [*context.beyond(there.store.context)]
                if lacks:
                    detail = f"it counts {other.name} as holding {self.words(lacks)}"
                    self._report("held", host.name, now, detail)

    # For messages.

    def word(self, dot: Dot) -> str:
        """An event in words: its number, its process, and its key."""
        event = self._events.get(dot)
        about = "" if event is None else f" about {parse_key(event.key)[0]!r}"
        return f"event {dot[1]} of {self._names.get(dot[0], dot[0])}{about}"

    def words(self, spans: list[tuple[str, int, int]]) -> str:
        """Spans of events in words: how many of each process."""
        counts: dict[str, int] = {}
        for replica, low, high in spans:
            process = self._names.get(replica, replica)
            counts[process] = counts.get(process, 0) + high - low + 1
        return ", ".join(
            f"{count} event{'s' * (count > 1)} of {process}" for process, count in counts.items()
        )


def dots_of(entry: Entry) -> list[Dot]:
    """The dots of the writes under a key."""
    return [(write[1], write[2]) for write in entry]


def is_syncing(store: Store) -> bool:
    """Whether a store has leaves of which its context does not tell yet: it compares all keys, or
    was interrupted in that by a crash.
    """
    return store.comparer.progress is not None or any(
        dot not in store.context
        for key in store.extra
        for dot in dots_of(store.entries.get(key, ()))
    )


ACCOUNT = "account "
"""How the names of the counters begin between which users move amounts."""

LEDGER = "ledger"
"""The name of the map in which the latest amount that was moved stands twice, once negative."""


class Made(NamedTuple):
    """A batch: its author, and its events with their keys."""

    author: str
    events: tuple[tuple[Dot, bytes], ...]


class BatchesChecker:
    """Checks every member that is ready."""

    def __init__(self, oracle: Oracle, report: Report) -> None:
        self._oracle = oracle
        self._report = report
        self._made: list[Made] = []
        self._open: dict[tuple[int, int], tuple[int, list[Made]]] = {}
        """By host and boot: the number of batches that were looked at, and those of them that the
        process has not seen yet."""
        self._cut_off: dict[tuple[int, int], None] = {}
        """The processes that got ready because nobody was left to tell them the rest."""
        self._accounts: dict[str, None] = {}
        self._values: dict[tuple[int, int], tuple[dict[str, LWWMap], dict[str, PNCounter]]] = {}
        """By host and boot, the ledger and the accounts: to open a value is slow."""

    def made(self, host: Host, store: Store, since: int) -> None:
        """The events of a process after `since` are a batch."""
        log, last = store.log.get(store.replica, {}), store.context.last(store.replica)
        events = [((store.replica, at), log[at]) for at in range(since + 1, last + 1)]
        if len(events) > 1:
            self._made.append(Made(host.name, tuple(events)))

    def moves(self, *accounts: str) -> None:
        """The users of a plan move amounts between these accounts, and note that in the ledger."""
        self._accounts |= dict.fromkeys(accounts)

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Check what a member shows of each batch."""
        if not self._made or not peer.readiness.ready:
            return
        store, process = peer.store, (host.index, host.boots)
        if process in self._cut_off:
            return
        known, waiting = self._open.get(process, (0, []))
        left = []
        self._report.checked("whole")
        for batch in (*waiting, *self._made[known:]):
            seen = sum(dot in store.context or dot in store.ahead(key) for dot, key in batch.events)
            if 0 < seen < len(batch.events) and peer.readiness.reason and not known:
                self._cut_off[process] = None  # all others failed in the middle of a comparison
                return
            if seen < len(batch.events):
                left.append(batch)
            if 0 < seen < len(batch.events):
                detail = f"{seen} of {len(batch.events)} events of a batch of {batch.author}"
                self._report("whole", host.name, now, detail)
        self._open[process] = len(self._made), left
        if not self._accounts:
            return
        ledger, accounts = self._values.setdefault(process, ({}, {}))
        for name in self._accounts if len(accounts) < len(self._accounts) else ():
            accounts[name] = accounts.get(name) or peer.open_value(name, PNCounter)
        if LEDGER not in ledger:
            ledger[LEDGER] = peer.open_value(LEDGER, LWWMap)
        total = sum(account.value for account in accounts.values())
        noted = sum(ledger[LEDGER].values())
        places = (Place(PNCounter.NAME, name) for name in accounts)
        if noted or (total and not any(map(self._oracle.may_have_lost_increments, places))):
            detail = f"what was moved adds up to {total}, and to {noted} in the ledger"
            self._report("whole", host.name, now, detail)


def _end_of(write: Write | None, store: Store, now: int) -> int | None:
    """Return the earliest virtual time at which a write of this moment may expire, if it does.

    A writer whose clock is behind assigns too early an expiry. It writes the entry again when it
    learns the cluster time, and the oracle checks that.
    """
    if write is None or type(write[3]) not in ENDING:
        return None
    return int(write[3].end * TENTH) - max(store.clock.present() - now, EPOCH)
