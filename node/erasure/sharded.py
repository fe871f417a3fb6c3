"""Coordinates the erasure of sharded entries; `gossip/sharding/erasure.py` has each member's part.

The erasing member sends a query, and every member removes the entries from its replicas. A transfer
or a write in flight can bring an entry to a member that has already responded, so the query is
repeated until no member finds anything. These later passes ignore newer writes, so they end even
while the application keeps writing. `node/erasure/participant.py` then wipes the files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

import trio

from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.keys import encode_key
from coterie.gossip import Peer
from coterie.gossip.roster import Process
from coterie.gossip.sharding.erasure import EVERYTHING, Selection, selector_for
from coterie.gossip.sharding.fields import PARSE_ERRORS, parse_array, parse_as, parse_int
from coterie.node.errors import unwrap_single_exception
from coterie.node.logs.events import log_event
from coterie.node.messaging import Answers, Messaging
from coterie.node.storage.disk import Disk
from coterie.node.storage.shard_calls import ShardCalls

T = TypeVar("T")

log = logging.getLogger("coterie")

SHARDED_ERASURE_TOPIC = "coterie.erase-sharded"
"""The topic of the query that makes members erase sharded entries."""

POLL_INTERVAL_SECONDS = 0.02

MEMBER_POLL_SECONDS = 0.2

NAME_REPLICATION_SECONDS = 3.0
"""How long the name of a new map may take to arrive before the map counts as unnamed."""

UNNAMED_REASON = (
    "{} may store entries with this prefix, in sharded maps whose names are unknown; try: read an"
    " entry of each map that release 0.3.0 wrote, or erase each map by its full name"
)


class ErasureTarget(NamedTuple):
    """The arguments of `Node.erase` that select the data."""

    name: str
    key: Any
    is_prefix: bool

    @property
    def may_be_sharded(self) -> bool:
        """Whether a sharded map can have the key."""
        return self.key is None or isinstance(self.key, str | bytes)

    def names(self, known: Iterable[str]) -> list[str]:
        """Return the names of the selected maps. A prefix selects among the names `known`."""
        if self.is_prefix:
            return sorted(name for name in known if name.startswith(self.name))
        return [self.name]

    def selectors(self, known: Iterable[str]) -> list[bytes]:
        """Return the selectors for the selected entries of the maps that `names` returns."""
        if self.is_prefix and not self.name:
            return [EVERYTHING]
        return [selector_for(name, self.key) for name in self.names(known)]


class PassReport(NamedTuple):
    """A member's response to one pass. The field order is part of the wire format."""

    erased_keys: int
    latest: int
    """The latest timestamp among the erased writes."""
    selectors_hash: bytes
    """Differs between members while the name of a selected map has not reached all of them."""
    has_unnamed: bool
    """Whether the member stores a map that may match the prefix, but whose name is unknown."""


def _map_names(peer: Peer) -> Iterable[str]:
    return peer.shard_names.by_prefix.values()


async def collect_responses(
    peer: Peer, answers: Answers, names: Collection[str] | None
) -> dict[Process, Any]:
    """Return the payloads that a new query receives from the members `names`, or from all members.

    Unlike the query itself, this does not wait for a member that restarts in the meantime.
    """
    running = peer.roster.processes()
    asked = {name: running[name] for name in running if names is None or name in names}
    responses: dict[Process, Any] = {}

    @trio.lowlevel.enable_ki_protection
    async def cancel_when_none_is_pending() -> None:
        pending = {*asked.values()}
        while pending:
            await trio.sleep(MEMBER_POLL_SECONDS)
            pending = pending.intersection(peer.roster.processes().values()) - responses.keys()
        nursery.cancel_scope.cancel()

    with unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_none_is_pending)
            async for answer in answers:
                if answer.responder in asked:
                    responses[asked[answer.responder]] = answer.payload
            nursery.cancel_scope.cancel()
    return responses


async def _has_unnamed_maps(peer: Peer, target: ErasureTarget) -> bool:
    """Return whether `peer` stores a map that may match `target`, but whose name is unknown."""
    if target.is_prefix and target.name:
        for shard_id in [*peer.rebalancer.replicas.by_shard]:
            if prefixes := peer.shard_eraser.prefixes_in(shard_id):
                if not prefixes <= peer.shard_names.by_prefix.keys():
                    return True
                await trio.lowlevel.checkpoint()
    return False


def _hash(selectors: list[bytes]) -> bytes:
    return blake2b(b"".join(selectors), digest_size=8).digest()


def _parse_request(payload: object) -> tuple[ErasureTarget, int]:
    """Parse the payload of a query into the target and the latest timestamp to erase."""
    name, key, is_prefix, until, *_ = parse_array(payload)
    if key is not None:
        encode_key(key if type(key) is bytes else parse_as(str, key))
    if is_prefix not in (None, False, True):
        raise ValueError(f"expected a bool, got {type(is_prefix).__name__}")
    return ErasureTarget(parse_as(str, name), key, bool(is_prefix)), parse_int(until)


def _parse_report(payload: object) -> PassReport:
    erased_keys, latest, selectors_hash, has_unnamed = parse_array(payload)
    return PassReport(
        parse_int(erased_keys),
        parse_int(latest),
        parse_as(bytes, selectors_hash),
        parse_as(bool, has_unnamed),
    )


def _parse_or_count(calls: ShardCalls, parse: Callable[[object], T], payload: object) -> T | None:
    """Return the parsed `payload`, or count it as malformed and return None."""
    try:
        return parse(payload)
    except PARSE_ERRORS:
        calls.run(lambda _: calls.active_peer().shard_eraser.requests.count_malformed())
        return None


async def erase_local_entries(
    calls: ShardCalls, disk: Disk | None, payload: object
) -> list[Any] | None:
    """Handle a `SHARDED_ERASURE_TOPIC` query.

    Returns:
        The fields of a `PassReport`, or None if `payload` is malformed.
    """
    request = _parse_or_count(calls, _parse_request, payload)
    if request is None:
        return None
    target, until = request
    peer = calls.active_peer()
    eraser = peer.shard_eraser
    selectors = target.selectors(_map_names(peer))
    selection = Selection(selectors)
    erased_keys = latest = 0

    def erase_shard(shard_id: int, _: int) -> None:
        nonlocal erased_keys, latest
        erased = eraser.erase(shard_id, selection, until)
        erased_keys += erased.keys
        latest = max(latest, erased.latest)

    # The requests in flight may carry entries to other members, and their responses may bring some
    # here. So wait for them between two scans.
    for _ in range(2):
        for shard_id, replica in [*peer.rebalancer.replicas.by_shard.items()]:
            if replica.shard.seen:
                calls.run(partial(erase_shard, shard_id))
                await trio.lowlevel.checkpoint()
        calls.run(partial(eraser.discard_buffers, selection, until))
        in_flight = eraser.requests.pending_numbers()
        while in_flight := in_flight & eraser.requests.pending_numbers():  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_SECONDS)
    if disk is not None:
        await disk.flush()
    has_unnamed = await _has_unnamed_maps(peer, target)
    return [*PassReport(erased_keys, latest, _hash(selectors), has_unnamed)]


class ShardedErasure:
    """The part of one `Node.erase` call that concerns sharded maps."""

    def __init__(self, calls: ShardCalls, messaging: Messaging, target: ErasureTarget) -> None:
        self._calls = calls
        self._active_peer = calls.active_peer
        self._messaging = messaging
        self._target = target
        self._started_at = calls.active_peer().store.clock.current_time()
        self._cleared: set[str] = set()
        """The members that have confirmed that none of the entries is left."""
        self.unnamed: list[str] = []
        """The members that store unnamed maps."""
        self._attempted: set[Process] = set()
        """The processes for which another `run` would have the same result."""
        self._stopped_before_pass = calls.active_peer().roster.stopped()
        """The members that had stopped before the last pass that found nothing."""
        self._missed: set[str] = set()
        """The uncleared full members that ran between that pass and the end of its `run`."""
        self._absent: set[str] = set()
        """The uncleared members that were absent then, and may have shards or unsent writes."""
        self.has_kept_names = False
        """Whether the last `run` had to leave the name of a selected map registered."""

    def _is_applicable(self) -> bool:
        """Return whether any member may have a selected entry."""
        shards = self._active_peer().rebalancer
        is_used = shards.placement.announcements.participants() or shards.replicas.by_shard
        return bool(is_used) and self._target.may_be_sharded

    def is_needed(self) -> bool:
        """Return whether `run` may clear another running member, or find more to erase."""
        running = self._active_peer().roster.processes().values()
        unasked = {process.name for process in running if process not in self._attempted}
        return self._is_applicable() and bool(unasked - self._cleared or self.stopped_uncleared())

    def stopped_uncleared(self) -> set[str]:
        """Return the members that missed the last pass, and have stopped since that pass began.

        Such a member may have handed its entries off, so wiping its directory is not enough.
        """
        returned = self._absent & self._stopped_since_pass()
        return (self._missed | returned) - self._active_peer().roster.processes().keys()

    def _stopped_since_pass(self) -> set[str]:
        stopped = self._active_peer().roster.stopped() - self._stopped_before_pass
        return {name for name, _, _ in stopped}

    async def run(self, timeout: float) -> None:
        """Erase the entries on the running members, and leave orders for the other members."""
        running = self._active_peer().roster.processes()
        self._attempted.update(running.values())
        # A member that has returned since the last run may have sent entries to any of them.
        self._cleared.difference_update(running)
        await self._run_passes(timeout)
        peer = self._active_peer()
        # If the passes have timed out, more time would not help against an unnamed map.
        if peer.name not in self._cleared and await _has_unnamed_maps(peer, self._target):
            self.unnamed = sorted({*self.unnamed, peer.name})
        self._calls.run(self._finish)
        if self.unnamed:
            log.warning(
                "the erasure is incomplete: %s",
                UNNAMED_REASON.format(", ".join(self.unnamed)),
                extra=log_event("data.erasure_incomplete", "reason"),
            )

    async def _run_passes(self, timeout: float) -> None:
        deadline = trio.current_time() + timeout
        names_due_at = trio.current_time() + min(NAME_REPLICATION_SECONDS, timeout / 2)
        name, key, is_prefix = self._target
        until: int | None = None
        recipients: list[str] | None = None
        while (remaining := deadline - trio.current_time()) > 0:
            request = [name, key, bool(is_prefix), MAX_TIMESTAMP if until is None else until]
            # An unresponsive member must leave time for the next pass, which ignores it.
            pass_timeout = max(remaining / 2, POLL_INTERVAL_SECONDS)
            stopped = self._active_peer().roster.stopped()
            answers = await self._messaging.query(
                SHARDED_ERASURE_TOPIC, request, pass_timeout, where=None, relays=0
            )
            responses = await collect_responses(self._active_peer(), answers, recipients)
            reports = {
                process.name: report
                for process, payload in responses.items()
                if (report := _parse_or_count(self._calls, _parse_report, payload))
            }
            if answers.silent:
                # These members may only be slow, so the next run asks them again.
                self._attempted = {p for p in self._attempted if p.name not in answers.silent}
                recipients = [*reports]
            if not reports:
                return
            if until is None:
                until = max(self._started_at, *(report.latest for report in reports.values()))
                continue
            expected = _hash(self._target.selectors(_map_names(self._active_peer())))
            has_erased = any(report.erased_keys for report in reports.values())
            if not has_erased and all(
                report.selectors_hash == expected for report in reports.values()
            ):
                self._cleared.update(reports)
                self._stopped_before_pass = stopped
                self.unnamed = sorted(member for member in reports if reports[member].has_unnamed)
                if not self.unnamed or trio.current_time() >= names_due_at:
                    return
            await trio.sleep(POLL_INTERVAL_SECONDS)

    def _finish(self, _: int) -> None:
        peer = self._active_peer()
        target = self._target
        uncleared = self._uncleared()
        selectors = target.selectors(_map_names(peer))
        absent = peer.rebalancer.placement.absent().keys() - self._cleared
        if selectors:
            peer.shard_eraser.write_orders(
                sorted({*absent, *uncleared}), selectors, self._started_at
            )
        running = {peer.name, *peer.roster.running_full_members()}
        self._missed = (running | self._stopped_since_pass()) - self._cleared
        self._absent = {*absent, *peer.roster.awaited()} - self._cleared
        if target.key is not None:
            return
        # A name stays while a running member may have entries of the map, because a prefix selects
        # only the registered maps.
        names = target.names(_map_names(peer))
        if not self._missed:
            for name in names:
                peer.shard_names.remove(name)
        self.has_kept_names = not {*names}.isdisjoint(_map_names(peer))

    def _uncleared(self) -> list[str]:
        """Return the members that have not left and may still have a selected entry."""
        peer = self._active_peer()
        peer.rebalancer.placement.refresh()
        return [name for name in peer.roster.with_data_in_memory() if name not in self._cleared]

    def waiting(self) -> list[str]:
        """Return the members that prevent the erasure from being complete."""
        if not self._is_applicable():
            return []
        uncleared = self._uncleared()
        awaited = self._active_peer().rebalancer.placement.awaited()
        return [
            *uncleared,
            *self.unnamed,
            *(name for name in awaited if name not in self._cleared),
        ]
