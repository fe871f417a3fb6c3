"""Coordinates the erasure of sharded entries; `sharded_pass.py` has each member's part.

One pass is not enough. If A is transferring a shard to B, B may respond before the entry arrives,
and A after it was sent. `run` therefore repeats the pass until it is clean, and then leaves an
erasure order for each member that is not cleared. Later passes ignore newer writes, so they end
even while the application keeps writing.

An uncleared member can undo that result. Suppose that C misses the clean pass, and then leaves and
hands its entries off to A. All running members are cleared, but A has the entries again. `run` must
therefore be repeated when an uncleared member stops, and not only when one starts. The caller
repeats it while `is_needed` is true, and learns from `waiting` which members keep the erasure
incomplete. An unnamed map keeps the erasure of a prefix incomplete too.
"""

import logging
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

import trio

from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.gossip import Peer
from coterie.gossip.roster import Process, Roster
from coterie.gossip.sharding.erasure import Selection
from coterie.node.configuration.durations import NS
from coterie.node.erasure.sharded_pass import (
    POLL_INTERVAL_SECONDS,
    SHARDED_ERASURE_TOPIC,
    PassReport,
    has_unnamed_maps,
    hash_selectors,
    map_names,
    parse_or_count,
    parse_report,
)
from coterie.node.erasure.target import ErasureTarget
from coterie.node.errors import NodeClosed, unwrap_single_exception
from coterie.node.logs.events import log_event
from coterie.node.messaging import Answers, Messaging
from coterie.node.storage.shard_calls import ShardCalls

log = logging.getLogger("coterie")


MEMBER_POLL_SECONDS = 0.2

NAME_REPLICATION_SECONDS = 3.0
"""How long the name of a new map may take to arrive before the map counts as unnamed."""

UNNAMED_REASON = (
    "{} may store entries with this prefix, in sharded maps whose names are unknown; try: read an"
    " entry of each map that release 0.3.0 wrote, or erase each map by its full name"
)


async def collect_responses(
    peer: Peer, answers: Answers, names: Collection[str] | None
) -> dict[Process, Any]:
    """Return the payloads that a new query receives from the members `names`, or from all members.

    Unlike the query itself, this does not wait for a member that restarts in the meantime.
    """
    running = peer.components.roster.processes()
    asked = {name: running[name] for name in running if names is None or name in names}
    responses: dict[Process, Any] = {}

    @trio.lowlevel.enable_ki_protection
    async def cancel_when_none_is_pending() -> None:
        pending = set(asked.values())
        while pending:
            await trio.sleep(MEMBER_POLL_SECONDS)
            processes = peer.components.roster.processes()
            pending = pending.intersection(processes.values()) - responses.keys()
        nursery.cancel_scope.cancel()

    with unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_none_is_pending)
            async for answer in answers:
                if answer.responder in asked:
                    responses[asked[answer.responder]] = answer.payload
            nursery.cancel_scope.cancel()
    return responses


Stops = set[tuple[str, int, int]]
"""The name, epoch and incarnation of each stopped member. A second stop has a different entry."""


class Uncleared(NamedTuple):
    """The members that a run did not clear."""

    missed: AbstractSet[str] = frozenset()
    """They were running at some point since the last clean pass began."""
    absent: AbstractSet[str] = frozenset()
    """They were not running when the run ended, and may return with entries."""


class Clearance:
    """The progress of one erasure. Only the `on_` methods change it, listed in a run's order."""

    def __init__(self, roster: Roster) -> None:
        self.cleared: set[str] = set()
        self.after_last_run = Uncleared()
        self._asked: set[Process] = set()
        """The processes that need not be asked again. A restarted member is a new process."""
        self._stops_before_clean_pass: Stops = roster.stopped()
        """These stops are harmless, because the pass has searched whatever they handed off."""

    def on_run_start(self, roster: Roster) -> None:
        """Require a new confirmation from every running member."""
        running = roster.processes()
        self._asked.update(running.values())
        # A member that has returned since the last run may have sent entries to any of them.
        self.cleared.difference_update(running)

    def on_no_response(self, names: Collection[str]) -> None:
        """Have another run ask the members `names`, which may only be slow."""
        self._asked = {process for process in self._asked if process.name not in names}

    def on_clean_pass(self, responders: Iterable[str], stops_before: Stops) -> None:
        """Clear the `responders`. `stops_before` was read before the pass began."""
        self.cleared.update(responders)
        self._stops_before_clean_pass = stops_before

    def on_run_end(self, roster: Roster, *, running: set[str], absent: set[str]) -> None:
        """Record who is not cleared, so that `stopped_uncleared` notices if one of them stops."""
        self.after_last_run = Uncleared(
            missed=(running | self._stopped_since_clean_pass(roster)) - self.cleared,
            absent=absent - self.cleared,
        )

    def unasked(self, roster: Roster) -> set[str]:
        """Return the running members that another run may clear."""
        running = roster.processes().values()
        return {process.name for process in running if process not in self._asked} - self.cleared

    def stopped_uncleared(self, roster: Roster) -> set[str]:
        """Return the uncleared members that have stopped since the last clean pass began."""
        uncleared = self.after_last_run
        returned_and_stopped = uncleared.absent & self._stopped_since_clean_pass(roster)
        return {*uncleared.missed, *returned_and_stopped} - roster.processes().keys()

    def _stopped_since_clean_pass(self, roster: Roster) -> set[str]:
        stops = roster.stopped() - self._stops_before_clean_pass
        return {name for name, _epoch, _incarnation in stops}


class ShardedErasure:
    """The part of one `Node.erase` call that concerns sharded maps."""

    def __init__(self, calls: ShardCalls, messaging: Messaging, target: ErasureTarget) -> None:
        self._calls = calls
        self._active_peer = calls.active_peer
        self._messaging = messaging
        self._target = target
        self._started_at = calls.active_peer().store.clock.current_time()
        self._clearance = Clearance(calls.active_peer().components.roster)
        self.unnamed: list[str] = []
        """The members that store unnamed maps."""
        self.has_kept_names = False
        """Whether the last `run` had to leave the name of a selected map registered."""

    def _is_applicable(self) -> bool:
        """Return whether any member may have a selected entry."""
        components = self._active_peer().components
        replicas = components.rebalancer.replicas
        # Shards are in use if any member has ever announced its part, or this member has replicas.
        is_used = components.placement.announcements.participants() or replicas.by_shard
        return bool(is_used) and self._target.may_be_sharded

    def is_needed(self) -> bool:
        """Return whether `run` may clear another running member, or find more to erase."""
        unasked = self._clearance.unasked(self._active_peer().components.roster)
        return self._is_applicable() and bool(unasked or self.stopped_uncleared())

    def stopped_uncleared(self) -> set[str]:
        """Return the members that missed the last pass, and have stopped since that pass began.

        Such a member may have handed its entries off, so wiping its directory is not enough.
        """
        return self._clearance.stopped_uncleared(self._active_peer().components.roster)

    async def run(self, timeout: float) -> None:
        """Erase the entries on the running members, and leave orders for the other members."""
        self._clearance.on_run_start(self._active_peer().components.roster)
        await self._run_passes(timeout)
        peer = self._active_peer()
        # Passes that time out do not set `unnamed`. Check the local maps anyway, so that the
        # warning below tells the user that a longer timeout would not help.
        if peer.name not in self._clearance.cleared and await has_unnamed_maps(peer, self._target):
            self.unnamed = sorted({*self.unnamed, peer.name})
        self._calls.run(self._finish)
        if self.unnamed:
            log.warning(
                "the erasure is incomplete: %s",
                UNNAMED_REASON.format(", ".join(self.unnamed)),
                extra=log_event("data.erasure_incomplete", "reason"),
            )

    async def _run_passes(self, timeout: float) -> None:
        """Repeat passes until no member finds an entry, or for at most `timeout` seconds.

        While a map is unnamed, the passes continue for a short time, because its name may arrive.
        """
        deadline = trio.current_time() + timeout
        shard_coordinator = self._active_peer().components.shard_coordinator
        if delay := shard_coordinator.erasure_delay(self._calls.now()):
            await trio.sleep(max(0, min(delay / NS, timeout / 2)))
        names_due_at = trio.current_time() + min(NAME_REPLICATION_SECONDS, timeout / 2)
        name, key, is_prefix = self._target
        # The latest timestamp to erase. The first pass erases all writes, and determines it.
        until: int | None = None
        # The members whose responses are awaited, or None for all.
        recipients: list[str] | None = None
        while (remaining := deadline - trio.current_time()) > 0:
            request = [name, key, bool(is_prefix), MAX_TIMESTAMP if until is None else until]
            # An unresponsive member must leave time for the next pass, which ignores it.
            pass_timeout = max(remaining / 2, POLL_INTERVAL_SECONDS)
            # Members that stopped before the pass are harmless, because the pass searches whatever
            # they handed off.
            stops_before = self._active_peer().components.roster.stopped()
            answers = await self._messaging.query(
                SHARDED_ERASURE_TOPIC, request, pass_timeout, where=None, relays=0
            )
            reports = await self._collect_reports(answers, recipients)
            if answers.silent:
                # Ask the silent members again in the next run, but no longer wait for them now.
                self._clearance.on_no_response(answers.silent)
                recipients = list(reports)
            if not reports:
                return
            if until is None:
                until = max(self._started_at, *(report.latest for report in reports.values()))
                continue
            if self._has_found_nothing(reports.values()):
                self._clearance.on_clean_pass(reports, stops_before)
                self.unnamed = sorted(member for member in reports if reports[member].has_unnamed)
                if not self.unnamed or trio.current_time() >= names_due_at:
                    return
            await trio.sleep(POLL_INTERVAL_SECONDS)

    async def _collect_reports(
        self, answers: Answers, recipients: list[str] | None
    ) -> dict[str, PassReport]:
        """Wait for the reports of a pass.

        A cancellation cannot stop the members that execute the pass, and they would also erase the
        caller's next write. A background task therefore collects the reports, and that write waits.
        """
        peer = self._active_peer()
        responses: dict[Process, Any] = {}
        ended = trio.Event()

        @trio.lowlevel.enable_ki_protection
        async def collect() -> None:
            try:
                responses.update(await collect_responses(peer, answers, recipients))
            finally:
                self._calls.abandoned_passes.pop(ended, None)
                ended.set()

        if self._messaging.nursery is None:
            raise NodeClosed("the node is leaving", remedy="use another node")
        self._messaging.nursery.start_soon(collect)
        try:
            await ended.wait()
        finally:
            if not ended.is_set():
                self._calls.abandoned_passes[ended] = self._is_selected
        return {
            process.name: report
            for process, payload in responses.items()
            if (report := parse_or_count(self._calls, parse_report, payload))
        }

    def _is_selected(self, name: str, full_key: bytes) -> bool:
        return Selection(self._target.selectors([name])).has(full_key)

    def _has_found_nothing(self, reports: Iterable[PassReport]) -> bool:
        """Return whether every member searched the same maps as this one, and found no entry."""
        expected = hash_selectors(self._target.selectors(map_names(self._active_peer())))
        return all(not each.erased_keys and each.selectors_hash == expected for each in reports)

    def _finish(self, _now: int) -> None:
        """Leave orders for the uncleared members, and unregister the maps that are gone."""
        peer = self._active_peer()
        target = self._target
        uncleared = self._uncleared()
        selectors = target.selectors(map_names(peer))
        # Members that have failed or left may return with their shards, so they get orders too.
        absent = peer.components.placement.absent().keys() - self._clearance.cleared
        if selectors:
            peer.components.shard_eraser.write_orders(
                sorted({*absent, *uncleared}), selectors, self._started_at
            )
        # Record the uncleared members, so that `stopped_uncleared` notices if any of them stops.
        self._clearance.on_run_end(
            peer.components.roster,
            running={peer.name, *peer.components.roster.running_full_members()},
            absent={*absent, *peer.components.roster.awaited()},
        )
        # Erasing a single key leaves its map registered.
        if target.key is None:
            self._unregister_maps(peer)

    def _unregister_maps(self, peer: Peer) -> None:
        """Remove the names of the selected maps, unless the run has missed a running member.

        That member may still have entries, and a prefix selects only the registered maps.
        """
        names = self._target.names(map_names(peer))
        if not self._clearance.after_last_run.missed:
            for name in names:
                peer.components.shard_names.remove(name)
        self.has_kept_names = not set(names).isdisjoint(map_names(peer))

    def _uncleared(self) -> list[str]:
        """Return the running and the failed members that may still have a selected entry."""
        peer = self._active_peer()
        peer.components.placement.refresh()
        cleared = self._clearance.cleared
        roster = peer.components.roster
        return [name for name in roster.with_data_in_memory() if name not in cleared]

    def waiting(self) -> list[str]:
        """Return the members that prevent the erasure from being complete."""
        if not self._is_applicable():
            return []
        uncleared = self._uncleared()
        # The cluster still expects these stopped members to return with their shards.
        awaited = self._active_peer().components.placement.awaited()
        return [
            *uncleared,
            *self.unnamed,
            *(name for name in awaited if name not in self._clearance.cleared),
        ]
