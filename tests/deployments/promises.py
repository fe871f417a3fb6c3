"""Inspects the memory and the disks of simulated members at the instant of a confirmation.

A confirmation that comes too early is true a few milliseconds later, so a later read would miss it.
The checks use the stored data only, and not what the members believe about each other.
"""

from collections.abc import Iterable, Mapping
from functools import wraps

from trio import current_time

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.fragment import PAYLOAD, Entry, dot_of
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, REMOVED, unpack
from coterie.crdt.types.shard import decode_fragment, encoded_value
from coterie.gossip.lifecycle.saved_state import load_store, summarize, summary_keys
from coterie.gossip.persistence import SHARD_PREFIX, Persistence
from coterie.gossip.sharding.names import map_prefix
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.gossip.sharding.shard_numbers import shard_of
from tests.deployments.allowances import MAX_HANDOFF_SECONDS
from tests.deployments.ledger import Write
from tests.deployments.simulated_fleet import SimulatedProcess as Process
from tests.deployments.timeline import Timeline

COPIES = 2
"""The default of the setting `copies`."""


def _if_simulated(check):
    @wraps(check)
    def run(self, *arguments):
        if self._fleet.is_simulated:
            self._timeline.counts["checked promises"] += 1
            check(self, *arguments)

    return run


class Promises:
    """Checks confirmations. A member that was killed after it had confirmed still counts."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline, self._fleet, self._fail = timeline, timeline.fleet, timeline.fail
        self._context_keys = [key for key in summary_keys() if not key.startswith(SHARD_PREFIX)]
        self._shard_dots: dict[tuple, tuple] = {}
        """The key and timestamp of the write that has used each dot of each shard."""

    def _saved(self, process: Process) -> CausalContext:
        """Return the updates on the disk of `process`, or in its memory if it has no disk."""
        if not process.has_disk:
            return _seen(process)
        records = _records(process)
        return summarize({k: records[k] for k in self._context_keys if k in records}).context

    # Replicated values.

    @_if_simulated
    def check_sync(self, writer: Process, acks, writes: list[Write], copies: int, began) -> None:
        """Check that `copies` full members have `writes`, and that a disk has them."""
        timeline, dots = self._timeline, _dots(writes)
        call = f"sync(acks={acks!r}) of {began:.3f} at {writer}"
        holders = [p for p in timeline.members_since(writes[-1].began) if _seen(p).covers(dots)]
        if len({each.name for each in holders}) < copies:
            self._fail(f"{call} promised {copies} members, but only {holders} have the writes")
        if not self._saved(writer).covers(dots):
            self._fail(f"{call} returned before the local commit")
        if acks == 1 or timeline.has_split_since(began):
            return
        if acks == "all":
            self.check_everywhere(writer, call, writes, began)
        needs_commit = not writer.has_disk and any(p.has_disk for p in timeline.ready_since(began))
        if needs_commit and not any(p.has_disk and self._saved(p).covers(dots) for p in holders):
            self._fail(f"{call}, which has no disk, returned before any of {holders} committed")

    @_if_simulated
    def check_session(self, writer: Process, write: Write) -> None:
        """Check that a saved session has reached the members that `writer` does not suspect."""
        members = writer.runtime.peer.members()
        suspects = [each.name for each in members if each.state == "suspect"]  # A11
        call = f"the save of a session at {writer}"
        self.check_everywhere(writer, call, [write], write.began, suspects)

    @_if_simulated
    def check_everywhere(
        self, writer: Process, call: str, writes: list[Write], began, skipped=()
    ) -> None:
        """Check that the disk of `writer`, and the members that it lists, have `writes`."""
        dots = _dots(writes)
        if not self._saved(writer).covers(dots):
            self._fail(f"{call} returned before the local commit")
        for process in self._timeline.known_to(writer, began):
            if process.name not in skipped and not _seen(process).covers(dots):
                self._fail(f"{call} returned before {process} had the writes")

    @_if_simulated
    def check_handoff(self, leaver: Process, writes: list[Write]) -> None:
        """Check that the disk of `leaver` has `writes`, and that a member that stays has them."""
        timeline, began = self._timeline, leaver.stopped_at
        if not leaver.is_observer and not timeline.has_fault_since(began):
            # The final writes pass on lanes and rights, and have had no time to spread by chance.
            dots = [
                span
                for span in _seen(leaver).spans()
                if span[0] == leaver.runtime.peer.store.replica
            ]
            writes = [*writes, Write(leaver, "final writes", began, current_time(), dots=dots)]
        if not self._saved(leaver).covers(_dots(writes)):
            self._fail(f"{leaver} has left without committing its data")
        has_given_up = current_time() - began >= MAX_HANDOFF_SECONDS
        may_keep = has_given_up and timeline.setup.is_durable and timeline.has_split_since(began)
        if may_keep or not timeline.ready_since(began):
            return
        staying = [each for each in timeline.members_since(began) if each.stopped_at > began]
        contexts = [*map(self._saved, staying)]
        if lacking := [write for write in writes if not any(map(write.is_in, contexts))]:
            self._fail(f"{leaver} has left before any of {staying} had saved {lacking[:2]}")

    @_if_simulated
    def check_restore(self, process: Process, name: str) -> None:
        """Check that the disk of `process` has the entries of the restored value `name`."""
        if process.has_disk:
            store, saved = process.runtime.peer.store, load_store(_records(process)).entries
            for key, entry in store.entries.items():
                if name.encode() in key and store.is_visible(key) and saved.get(key) != entry:
                    self._fail(f"the restore of {name!r} at {process} returned before its commit")

    # Sharded maps.

    @_if_simulated
    def check_sharded_write(self, name: str, key: str, write: Write, copies: int) -> None:
        """Check that `copies` members have saved `write`, and that its dot is new."""
        members = self._timeline.members_since(write.began)
        holders = _holders(members, name, key, [write])
        if len({each.name for each in holders}) < copies and current_time() < write.earliest_expiry:
            self._fail(f"a sharded write returned, but only {holders} have saved {key!r}: {write}")
        shard, _ = locate(name, key)
        for stamp, *dot, _ in (each for p in holders for each in _shard_entry(p, name, key)):
            if (first := self._shard_dots.setdefault((shard, *dot), (key, stamp))) != (key, stamp):
                self._fail(f"shard {shard} has used the dot {dot} for {first} and for {key!r}")

    @_if_simulated
    def check_replicas(
        self, event: str, began: float, name: str, entries: Mapping[str, list[Write]]
    ) -> None:
        """Check that enough members, hosts and zones have saved `entries`.

        Args:
            event: The leave or the start that has ended.
            began: The members that have been ready since this time can hold replicas.
            name: The name of the sharded map.
            entries: For each key, the last acknowledged write and all later writes.
        """
        timeline, setup = self._timeline, self._timeline.setup
        ready, settled = timeline.ready_since(began), timeline.replicated_until()
        members, copies = timeline.members_since(current_time()), COPIES
        if timeline.has_fault_since(began):
            copies = 1
            if setup.is_durable:
                members = self._fleet.processes
        elif setup.can_saturate_links and _has_any_leave_timed_out(self._fleet.processes):
            copies = 1  # A21
        sites = {
            "members": lambda process: process.name,
            "hosts": lambda process: process.host,
            "zones": lambda process: setup.site_of(process.host),
        }
        for key, writes in entries.items():
            holders = _holders(members, name, key, writes)
            for kind in sites if writes[0].acknowledged_at <= settled else ["members"]:
                needed = min(copies, len({*map(sites[kind], ready)}))
                if len({*map(sites[kind], holders)}) < needed:
                    self._fail(
                        f"{event}, and {ready} can hold replicas on {needed} {kind}, but only"
                        f" {holders} have saved {key!r}: {writes}"
                    )

    @_if_simulated
    def check_disks(self, name: str, entries: Mapping[str, list[Write]]) -> None:
        """Check that after a shutdown, the disks of two hosts have `entries`."""
        for key, writes in entries.items():
            holders = _holders(self._fleet.processes, name, key, writes)
            if len({each.host for each in holders}) < writes[0].copies:
                self._fail(f"after the shutdown, only {holders} have saved {key!r}: {writes}")

    def is_all_saved(self) -> bool:
        """Return whether a restart of each running member would load exactly what it has now."""
        running = self._fleet.running if self._fleet.is_simulated else []
        return all(_matches_disk(process) for process in running if process.has_disk)

    # Erasure.

    @_if_simulated
    def check_erased(self, event: str, text: str, processes: Iterable[Process]) -> None:
        """Check that `text` is neither in the memory nor on the disks of `processes`."""
        encoded = text.encode()
        for process in processes:
            is_intact = process.files is process.slot.files
            if is_intact and any(encoded in k + v for k, v in _records(process).items()):
                self._fail(f"{event}, but {text!r} is on the disk of {process}")
            peer = process in self._fleet.alive and process.runtime.peer
            if peer and peer.components.membership.me.state.running:  # A8
                shards = [
                    each.shard for each in peer.components.rebalancer.replicas.by_shard.values()
                ]
                entries = [(key, each.writes(key)) for each in shards for key in each.all_keys()]
                if text in repr((peer.store.entries, peer.store.removals, peer.store.log, entries)):
                    self._fail(f"{event}, but {text!r} is in the memory of {process}")


def _matches_disk(process: Process) -> bool:
    peer, store = process.runtime.peer, load_store(_records(process))
    replicas = ShardReplicas("reader", store.clock, None)
    replicas.load(Persistence(_records(process)).take_shards())
    return _outline(store, replicas) == _outline(peer.store, peer.components.rebalancer.replicas)


def _outline(store: Store, replicas: ShardReplicas) -> dict:
    """Return the causal context and the live dots of `store`, and of each replica."""

    def outline(context: CausalContext, entries: Iterable[Entry]) -> tuple[set, set]:
        writes = (write for entry in entries for write in entry if write[PAYLOAD] is not REMOVED)
        return {*context.spans()}, {*map(dot_of, writes)}

    outlines = {
        "store": outline(store.context, [*store.entries.values(), *store.removals.values()])
    }
    for number, replica in replicas.by_shard.items():
        if (shard := replica.shard).seen:
            outlines[number] = outline(shard.seen, map(shard.writes, shard.all_keys()))
    return outlines


def _dots(writes: Iterable[Write]) -> CausalContext:
    return CausalContext(span for write in writes for span in write.dots)


def _seen(process: Process) -> CausalContext:
    return process.runtime.peer.store.context if process.runtime.peer else CausalContext()


def _records(process: Process) -> dict[bytes, bytes]:
    return next(iter(process.files.values()), {})


def locate(name: str, key: str) -> tuple[int, bytes]:
    """Return the shard of an entry of the sharded map `name`, and its key in that shard."""
    full_key = map_prefix(name) + encode_key(key)
    return shard_of(full_key), full_key


def _shard_entry(process: Process, name: str, key: str) -> Entry:
    """Return the writes of `key` on the disk of `process`, or in its memory if it has no disk."""
    shard, full_key = locate(name, key)
    if process.has_disk:
        record = _records(process).get(SHARD_PREFIX + shard.to_bytes(2, "big") + full_key)
        return decode_fragment(record).entries[full_key] if record else ()
    peer = process.runtime.peer
    replica = peer and peer.components.rebalancer.replicas.by_shard.get(shard)
    return replica.shard.writes(full_key) if replica else ()


def _holders(processes: list[Process], name: str, key: str, writes: list[Write]) -> list[Process]:
    """Return the `processes` at which one of `writes` is the latest saved write of `key`."""
    values = [write.value for write in writes]
    return [
        process
        for process in processes
        for *_, payload in _shard_entry(process, name, key)[:1]
        if (None if payload is DELETED else unpack(encoded_value(payload))) in values
    ]


def _has_any_leave_timed_out(processes: list[Process]) -> bool:
    """Return whether a leave has just ended at the time limit of its handoff."""
    now = current_time()
    return any(
        each.exited_at >= now and now - each.stopped_at >= MAX_HANDOFF_SECONDS for each in processes
    )
