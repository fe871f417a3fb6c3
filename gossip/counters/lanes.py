"""Hands counter lanes from one process to the next, so that counters do not grow with restarts.

Each part of a counter has one writer, and a merge keeps its highest total. With a part per process,
every restart would add a part to every counter. The obvious remedy is to let a new process continue
the part of a stopped one. But suppose that A counts to 10 and becomes unreachable, when B has only
seen 7. B continues the part and adds 2, which gives 9. When A's 10 arrives, the merge keeps 10
instead of 12. No timeout can tell B that it has seen A's last total.

B therefore continues A's parts only if A hands them over, and once B has everything that A had.
What A hands over is its lane. If A crashes, B starts a new lane, which costs space but loses no
increment.

Counters are exact as long as no lane has two owners, and each owner has seen all increments in its
lane. The following rules ensure this without a timeout, a failure detector or an operator:

1. **Single writer.** A process increments only in a lane it owns. It can always create a lane.
2. **Handoff.** Only the owner transfers a lane. The owner writes the recipient's replica ID into
   the lane's record, and stops using the lane.
3. **Catch-up.** The recipient waits until it has seen everything the previous owner had seen.
4. **Collection.** Only the owner removes a fully reset part without a trace. Other members must
   record its totals (`archived_parts.py`), and so must `erase` (`erased_parts.py`).
5. **Fresh keys.** The key of a fully reset part is never used again.
6. **Parking.** An owner that stops without a successor writes a list of acceptors into the record:
   the data directories of all recent members. A later process takes over the lane by adding its
   replica ID, and owns the lane once every acceptor has persisted that write as the only version of
   the record. If two takeovers compete, each acceptor persists one of them first, so a single
   acceptor that was never cloned is enough to prevent two owners. `takeover_delay.py` protects
   a lane that has only one acceptor.

The records are entries of an internal map, and are never deleted. This module reads all concurrent
versions of a record, and a record with several has no owner. Each version travels with its writer's
full causal context, which tells a recipient when it has caught up. A handoff also passes on the ID
under which the owner wrote to sharded maps (`coterie.crdt.core.shard_writer`).

Everything else is policy, and affects only space. A starting process requests a lane from the
member that has inherited an available lane, or from the first acceptor of a parked lane. Only that
acceptor takes over a parked lane, so takeovers rarely compete.

A process can own several lanes, but increments in only one:

* `_default_lane` is the lane that the process has created for itself.
* `_owned` has the lanes that the process has received or taken over.
* `writer.lane` is the lane for the next increment, and is one of the above.
* `writer.last_used_lane` is the lane of the latest increment or sharded write. It is empty before
  the first, and so tells whether a lane has been used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import NamedTuple

from coterie.crdt import PNCounter, Store
from coterie.crdt.core.context import Dot
from coterie.crdt.core.shard_writer import parse_writer_id
from coterie.crdt.core.values import Value, pack
from coterie.crdt.store.formats import value_prefix
from coterie.gossip.counters.archived_parts import ArchivedParts
from coterie.gossip.counters.erased_parts import ErasedParts
from coterie.gossip.counters.takeover_delay import CONTACT_WAIT_NS, TakeoverDelay
from coterie.gossip.identity import directory_id
from coterie.gossip.member import Claim, has_disk, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.rpc_kinds import RpcKind

YES = b"\x01"
NO = b""
"""The bodies of the two responses to a request. A caller gets None if no response arrives."""

LANE_TIMEOUT_NS = SECOND // 2
"""Maximum time by which waiting for a lane delays readiness or application startup."""

REQUEST_TIMEOUT_NS = 5 * SECOND
"""How long the asked member has to catch up, take over a lane and hand it off."""

RETRY_INTERVAL_NS = 10 * MILLISECOND
"""Initial backoff between requests to an acceptor. It doubles up to `Timing.reconnect_interval`."""

MAX_CONFIRMATION_BYTES = 256
"""Maximum size of a confirmation request, whose three IDs and counter cannot reach it."""

MAX_TOMBSTONES_PER_SLICE = 500
"""Maximum number of tombstones to remove in one slice."""


class Phase(Enum):
    """How far a process has come in its start. The phase only moves forward."""

    SYNCING = auto()
    """It lacks the cluster's data, and so neither sends nor serves requests for lanes."""
    ACQUIRING = auto()
    """It looks for a spare or parked lane. Readiness waits, for up to `LANE_TIMEOUT_NS`."""
    RUNNING = auto()
    """Readiness no longer waits. A process that still needs a lane asks only for parked lanes."""


class LaneRecord(NamedTuple):
    """The replicated record of a lane. Its first two fields give the state of the lane:

    | State            | `owner`              | `acceptors`                         |
    | ---------------- | -------------------- | ----------------------------------- |
    | Handed off       | The recipient        | Empty                               |
    | Parked           | Empty                | The directories that must confirm   |
    | Taken over       | The taking replica   | The same, even after they confirmed |
    """

    owner: str
    acceptors: tuple[str, ...]
    is_spare: bool
    """Whether the owner inherited the lane without requesting it, and so may give it away."""
    writer_id: Value = None
    """The encoded ID for sharded writes, from a handoff until the owner has taken the ID."""


@dataclass(slots=True)
class PendingTakeover:
    """This process's takeover of a parked lane."""

    dot: Dot
    unconfirmed: set[str]
    """The acceptors that have not confirmed the takeover yet."""


class LaneRequest(NamedTuple):
    caller: Claim
    deadline: int
    respond: Responder


class Lanes:
    """Acquires and hands off the counter lanes of this process.

    Args:
        flush: Pushes local writes immediately.
        when_saved: Calls its argument once all changes so far are on disk.
        has_data_of: Returns whether this member has caught up with the named member.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        maps: InternalMaps,
        rpc: Rpc,
        *,
        flush: Callable[[int], None],
        when_saved: Callable[[Callable[[int], None], int], None],
        has_data_of: Callable[[str], bool],
    ) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Lanes)
        self._work = shared.work
        self._shared = shared
        self._store = store
        self._maps = maps
        self._map = maps.open("lanes", self._on_record, is_barrier=True)
        self._rpc = rpc
        self._flush = flush
        self._when_saved = when_saved
        rpc.handlers[RpcKind.LANE_REQUEST] = self._on_lane_request
        rpc.handlers[RpcKind.LANE_CONFIRMATION] = self._on_confirmation_request
        self.writer = store.enable_lanes()
        """The state that is shared with the store, which reads it for every increment."""
        self._erased_parts = ErasedParts(shared, store, maps, self.writer)
        self.archive = ArchivedParts(shared, store, maps, self.writer, self._unowned_lanes)
        self._default_lane = store.replica
        """The lane that this process created, and uses by default. It never has a record."""
        self._created_count = 0
        self._records: dict[str, LaneRecord] = {}
        """The records that have only one version."""
        self._owned: dict[str, None] = {}
        """The recorded lanes that this process owns, besides `_default_lane`."""
        self._unchecked: dict[str, None] = {}
        """Lanes whose records have changed, or name this process while it lacks increments."""
        self._takeovers: dict[str, PendingTakeover] = {}
        self._requests: deque[LaneRequest] = deque()
        """The requests of other members for a lane, oldest first."""
        self._phase = Phase.SYNCING

        # This process's own search for a lane, which can outlast `Phase.ACQUIRING`.
        self._wants_lane = True
        """False once this process has received a lane that it asked for, or is leaving."""
        self._asked: set[str] = set()
        """The replicas of the members that were asked for a lane. No member is asked twice."""
        self._is_requesting = False
        """Whether a request is in flight. The lane can arrive before the response does."""
        self._delay = TakeoverDelay(shared, has_data_of)

    @property
    def is_acquiring(self) -> bool:
        """Whether readiness is waiting for a lane."""
        return self._phase is Phase.ACQUIRING

    @property
    def is_awaiting_cluster(self) -> bool:
        """Whether readiness is waiting for a delayed takeover. The member's calls do not wait."""
        return "await cluster" in self._timers

    @property
    def is_in_use(self) -> bool:
        """Whether this cluster has a lane that was handed off or parked."""
        return bool(self._records)

    @property
    def has_lane(self) -> bool:
        """Whether this process has a lane worth handing off."""
        return bool(self._owned) or self.writer.last_used_lane == self._default_lane

    @property
    def is_busy(self) -> bool:
        """Whether a lane is being transferred to this process."""
        # A member has granted a lane, but the lane's record has not taken effect here yet.
        awaits_record = "await record" in self._timers and self.writer.lane == self._default_lane
        return bool(self._is_requesting or awaits_record or self._takeovers or self._unchecked)

    @property
    def _needs_lane(self) -> bool:
        """Whether this process wants a lane, and has not inherited one in the meantime."""
        return self._wants_lane and self.writer.lane == self._default_lane

    def run_pending(self, now: int) -> None:
        """Act on changed records, serve requests, and collect tombstones."""
        self._update_ownership()
        if not self._maps.is_open:
            # The store accepts no writes. Either it is frozen for a leave, or the application is
            # suspended inside a batch. In the second case, retry later.
            if self._store.in_batch:
                self._timers.set("retry", now + RETRY_INTERVAL_NS, self.run_pending)
            return
        if self._delay.is_active:
            self._delay.check(now)
        self._serve_requests(now)
        self._request_lane(now)
        if not self._delay.is_active and not self._takeovers:
            self._timers.stop("await cluster")
        # `housekeeping` marks these writes as the protocol's own. An observer does not delay its
        # leave for such writes.
        with self._shared.housekeeping():
            self._collect_tombstones(now)
            self._erased_parts.run_pending((self._default_lane, *self._owned), now)
            self.archive.run_pending(now)
        for lane in self._owned:
            # Remove a writer ID that has been taken, or a crash would leave it there forever.
            if self._records[lane].writer_id:
                self._write(lane, self._records[lane]._replace(writer_id=None))

    def on_member_changed(self) -> None:
        # Another member may receive the parts. If a part then moved, it could count twice.
        if self.writer.private_parts is not None and len(self._membership.claims()) > 1:
            self.writer.private_parts = None
        # A parked lane may have become available, because its last acceptor has returned.
        if self._wants_lane and self._records:
            self._work.add("lanes")

    # Ownership (rules 1 to 3).

    def _on_record(self, lane: str | bytes) -> None:
        if not isinstance(lane, str):
            return
        values = [value for _, value in self._map.versions(lane)]
        if len(values) == 1 and (record := _parse(values[0])):
            self._records[lane] = record
        else:
            self._records.pop(lane, None)
        self._unchecked[lane] = None
        self._work.add("lanes")

    def _has_seen_increments(self, lane: str) -> bool:
        """Return whether this process has everything that the previous owner of `lane` had seen."""
        return self._map.is_caught_up(lane)

    def _update_ownership(self) -> None:
        """Take or give up the lanes in `_unchecked`, and choose the lane for the next increment."""
        for lane in list(self._unchecked):
            record = self._records.get(lane)
            takeover = self._takeovers.get(lane)
            if record is None or record.owner != self._store.replica:
                # The lane is parked, belongs to another process, or has competing records.
                self._takeovers.pop(lane, None)
                self._disown(lane)
            elif lane in self._owned:
                pass
            elif record.acceptors and (takeover is None or takeover.unconfirmed):
                # This process is taking over a parked lane, but not all acceptors have confirmed
                # (rule 6). The next confirmation marks the lane as unchecked again.
                self._disown(lane)
            elif self._has_seen_increments(lane):
                self._take(lane, record)
            else:
                # Some increments may be missing (rule 3). Keep the lane in `_unchecked`, and
                # request another call of `run_pending`.
                self._work.add("lanes")
                continue
            del self._unchecked[lane]
        writer = self.writer
        # Switch to an inherited lane, unless this process has already written in its default lane.
        # Its counters would then have a part in each of the two lanes.
        is_default_unused = writer.last_used_lane != self._default_lane
        if self._owned and writer.lane == self._default_lane and is_default_unused:
            writer.lane = next(iter(self._owned))

    def _take(self, lane: str, record: LaneRecord) -> None:
        self._owned[lane] = None
        if writer_id := parse_writer_id(record.writer_id):
            self.writer.writer_ids.setdefault(lane, writer_id)
        self._takeovers.pop(lane, None)
        if self._wants_lane and not record.is_spare:
            # This process has requested or taken over the lane. It switches even if it has already
            # incremented in its default lane, which is then abandoned.
            self.writer.lane = lane
            self._wants_lane = False
            self._move_private_parts()

    def _disown(self, lane: str) -> None:
        self._owned.pop(lane, None)
        if self.writer.lane == lane:
            self.writer.lane = self._default_lane

    def _write(self, lane: str, record: LaneRecord) -> None:
        optional = [record.writer_id] if record.writer_id else []
        value = [record.owner, list(record.acceptors), record.is_spare, *optional]
        self._map.put_essential(lane, value)
        self._records[lane] = record

    def _hand_off(self, lane: str, record: LaneRecord) -> None:
        """Write the record that transfers or parks a lane, and stop using the lane."""
        # Later increments need a new default lane.
        if lane == self._default_lane:
            self._created_count += 1
            self._default_lane = f"{self._store.replica}{self._created_count}"
        self._disown(lane)
        writer_id = self.writer.writer_ids.pop(lane, None)
        # A parked lane carries no ID for sharded writes. Two copies of a data directory could each
        # take over the lane, and would then give the same dot to different writes.
        if writer_id is not None and not record.acceptors:
            record = record._replace(writer_id=writer_id.encode())
        self._write(lane, record)

    # Acquiring a lane.

    def start_acquiring(self, now: int) -> None:
        """Begin to acquire a lane, once this process has synced. Later calls do nothing."""
        if self._phase is Phase.SYNCING:
            self._phase = Phase.ACQUIRING
            self.run_pending(now)
            if self.is_acquiring:
                self._timers.set("stop waiting", now + LANE_TIMEOUT_NS, self._stop_waiting)

    def _stop_waiting(self, _: int) -> None:
        if self._phase is Phase.ACQUIRING:
            self._phase = Phase.RUNNING
        self._timers.stop("stop waiting")

    def stop_acquiring(self, now: int) -> None:
        """Stop requesting lanes, because this member is leaving."""
        self._wants_lane = False
        self._stop_waiting(now)

    def _request_lane(self, now: int) -> None:
        """Request a lane from the next member that may have one, if this process needs a lane."""
        if self._phase is Phase.SYNCING or (self._needs_lane and self.is_busy):
            return
        member = self._next_member_to_ask() if self._needs_lane else None
        if member is None:
            self._stop_waiting(now)
        elif member is self._membership.me:
            self._take_over_parked_lane(now)
        else:
            self._asked.add(replica_name(member.extensions))
            self._is_requesting = True
            deadline = now + REQUEST_TIMEOUT_NS
            self._rpc.call(member, RpcKind.LANE_REQUEST, b"", deadline, now, self._on_lane_response)

    def _on_lane_response(self, body: bytes | None, now: int) -> None:
        self._is_requesting = False
        # The record was pushed before the response, but may have been lost and need to be pulled.
        # Ask no other member meanwhile, or this process could receive two lanes.
        if body == YES:
            self._timers.set("await record", now + REQUEST_TIMEOUT_NS, self.run_pending)
        self._work.add("lanes")

    def _next_member_to_ask(self) -> Claim | None:
        """Return the member to ask for a lane, which may be this member."""
        me = self._membership.me
        directories = self._members_by_directory()
        members = [directories[self._records[lane].acceptors[0]] for lane in self._available()]
        if me in members:
            return me
        # Request spare lanes only during startup. Afterwards, the next member to start needs them
        # more.
        if self.is_acquiring:
            running = {replica_name(other.extensions): other for other in self._membership.others()}
            spare = (record.owner for record in self._records.values() if record.is_spare)
            members = [running[owner] for owner in spare if owner in running] + members
        unasked = (claim for claim in members if replica_name(claim.extensions) not in self._asked)
        return next(unasked, None)

    def _members_by_directory(self) -> dict[str, Claim]:
        """Return the running members that have a data directory, by directory."""
        claims = (*self._membership.others(), self._membership.me)
        return {directory_id(claim.key): claim for claim in claims if has_disk(claim.extensions)}

    def _available(self) -> list[str]:
        """Return the parked lanes whose acceptors are all running, most acceptors first."""
        parked = [lane for lane, record in self._records.items() if not record.owner]
        if self._delay.is_active:
            delayed = self._parked_alone()
            parked = [lane for lane in parked if lane not in delayed]
        running = set(self._members_by_directory()) if parked else set()
        lanes = [lane for lane in parked if running.issuperset(self._records[lane].acceptors)]
        return sorted(lanes, key=lambda lane: (-len(self._records[lane].acceptors), lane))

    # Serving lane requests.

    def _on_lane_request(
        self, caller: Claim, _: bytes, deadline: int, respond: Responder, now: int
    ) -> None:
        if self._maps.is_leaving:
            respond(NO, now)
        else:
            self._requests.append(LaneRequest(caller, deadline, respond))
            self._work.add("lanes")

    def _serve_requests(self, now: int) -> None:
        """Give a lane to each waiting member, taking over parked lanes as needed."""
        while self._requests and self._phase is not Phase.SYNCING:
            caller, deadline, respond = self._requests[0]
            lane = self._spare_lane()
            if now < deadline and lane is not None:
                recipient = replica_name(caller.extensions)
                self._hand_off(lane, LaneRecord(recipient, (), is_spare=False))
                self._flush(now)
                respond(YES, now)
            elif now < deadline and self._take_over_for_requests(now):
                # A lane is on its way. The request stays queued for a later `run_pending`.
                return
            else:
                respond(NO, now)
                record = self._records.get(self.writer.lane)
                # Stop advertising the lane as spare, so that no further requests are wasted.
                if record is not None and record.is_spare:
                    self._write(self.writer.lane, record._replace(is_spare=False))
            self._requests.popleft()

    def _spare_lane(self) -> str | None:
        """Return a lane that this process does not need, or None.

        The current lane qualifies only if this process has inherited it and has not used it.
        """
        current = self.writer.lane
        for lane in self._owned:
            if lane != current:
                return lane
        is_idle = current in self._owned and self.writer.last_used_lane != current
        return current if is_idle and self._records[current].is_spare else None

    def _take_over_for_requests(self, now: int) -> bool:
        """Take over the needed lanes, and return whether a request can get one."""
        needed_here = 1 if self._needs_lane else 0
        while len(self._takeovers) < len(self._requests) + needed_here:
            if not self._take_over_parked_lane(now):
                break
        # An unchecked lane may be one that this process is about to own.
        incoming_lanes = self._takeovers.keys() | self._unchecked.keys()
        return len(incoming_lanes) > needed_here

    # Leaving.

    def hand_off_all(self, successor: Claim | None, recent: Iterable[str]) -> None:
        """Hand all lanes to `successor`, or park them, because this member stops.

        Args:
            successor: The member that has agreed to inherit, if any.
            recent: The directories of the absent members that are expected, or that left recently.
        """
        self._update_ownership()
        self._reuse_lane_after_short_run()
        me = self._membership.me
        lanes = list(self._owned)
        # The default lane is worth passing on only if this process is writing in it.
        if self.writer.lane == self.writer.last_used_lane == self._default_lane:
            lanes.append(self._default_lane)
        own = [directory_id(me.key)] if has_disk(me.extensions) else []
        # A lane that goes to a member without a disk is lost when the whole cluster stops.
        if successor is not None and (has_disk(successor.extensions) or not own):
            record = LaneRecord(replica_name(successor.extensions), (), is_spare=True)
        else:
            acceptors = [*own, *sorted(self._members_by_directory()), *sorted(recent)]
            record = LaneRecord("", tuple(dict.fromkeys(acceptors)), is_spare=False)
        # With neither a successor nor a data directory as an acceptor, no lane is passed on.
        if record.owner or record.acceptors:
            for lane in lanes:
                self._hand_off(lane, record)

    # Takeovers of parked lanes (rule 6).

    def _take_over_parked_lane(self, now: int) -> bool:
        """Take over a parked lane whose first acceptor is this member, or return False."""
        own = directory_id(self._membership.me.key)
        lanes = [lane for lane in self._available() if self._records[lane].acceptors[0] == own]
        if not lanes:
            return False
        lane = lanes[0]
        record = self._records[lane]
        self._write(lane, record._replace(owner=self._store.replica))
        dot, _ = self._map.versions(lane)[0]
        self._takeovers[lane] = PendingTakeover(dot, set(record.acceptors))
        self._flush(now)
        for acceptor in record.acceptors:
            self._request_confirmation(lane, acceptor, RETRY_INTERVAL_NS, now)
        return True

    def _request_confirmation(self, lane: str, acceptor: str, backoff: int, now: int) -> None:
        """Ask `acceptor` to confirm the takeover of `lane`.

        `_on_confirmation_response` repeats the request after `backoff`, until the acceptor confirms
        or the takeover ends.
        """
        takeover = self._takeovers.get(lane)
        if takeover is None:
            return
        member = self._members_by_directory().get(acceptor)
        body = _encode_takeover(lane, takeover.dot, acceptor)
        on_response = partial(self._on_confirmation_response, lane, acceptor, backoff)
        if member is None:
            on_response(None, now)
        elif member is self._membership.me:
            self._on_confirmation_request(member, body, now, on_response, now)
        else:
            deadline = now + REQUEST_TIMEOUT_NS
            self._rpc.call(member, RpcKind.LANE_CONFIRMATION, body, deadline, now, on_response)

    def _on_confirmation_request(
        self, _caller: Claim, body: bytes, _deadline: int, respond: Responder, now: int
    ) -> None:
        """Confirm a takeover once it is persisted locally as the only version of its record."""
        me = self._membership.me
        lane = body.partition(b"\0")[0].decode(errors="replace")
        can_confirm = len(body) < MAX_CONFIRMATION_BYTES and has_disk(me.extensions)
        versions = self._map.versions(lane) if can_confirm else []
        stored = [_encode_takeover(lane, dot, directory_id(me.key)) for dot, _ in versions]
        if stored == [body]:
            self._when_saved(partial(respond, YES), now)
        else:
            respond(NO, now)

    def _on_confirmation_response(
        self, lane: str, acceptor: str, backoff: int, body: bytes | None, now: int
    ) -> None:
        takeover = self._takeovers.get(lane)
        if takeover is not None and body == YES:
            takeover.unconfirmed.discard(acceptor)
            self._unchecked[lane] = None
            self._work.add("lanes")
        elif takeover is not None:
            next_backoff = min(2 * backoff, self._shared.timing.reconnect_interval)
            retry = partial(self._request_confirmation, lane, acceptor, next_backoff)
            self._timers.set((lane, acceptor), now + backoff, retry)

    # Delayed takeovers (`takeover_delay.py`). During the delay, this process increments in its
    # default lane, which adds a part to each counter. Such a part is private as long as no other
    # member or backup can have seen it, and a private part can still move into another lane.
    # `writer.private_parts` lists the keys of these parts, and is None when no part can move.

    def await_cluster(self, now: int) -> None:
        """Start a `TakeoverDelay` if needed, because a cluster may know this member's address."""
        if self._parked_alone():
            self.writer.private_parts = []
            self._delay.start(now)
            self._timers.set("await cluster", now + CONTACT_WAIT_NS, self._on_contact_wait_over)

    def _on_contact_wait_over(self, now: int) -> None:
        """Begin the delayed takeover if it is due, and let readiness wait briefly for its end."""
        self.run_pending(now)
        if self._takeovers:
            self._timers.set("await cluster", now + LANE_TIMEOUT_NS, self.run_pending)

    def _parked_alone(self) -> list[str]:
        """Return the parked lanes whose only acceptor is this member's directory."""
        parked = LaneRecord("", (directory_id(self._membership.me.key),), is_spare=False)
        return [lane for lane, record in self._records.items() if record == parked]

    def _move_private_parts(self) -> None:
        """Move the increments that were made during a `TakeoverDelay` into the current lane."""
        keys = self.writer.private_parts
        self.writer.private_parts = None
        if not keys or not self._maps.is_open:
            return
        with self._store.unlimited():
            self._store.remove_tombstones(keys)
            for key in keys:
                prefix = value_prefix(key)
                kind = PNCounter.KIND, len(prefix)
                PNCounter.view_of(self._store, prefix, kind)._move_part(key)

    def _reuse_lane_after_short_run(self) -> None:
        """Move the private parts into a parked lane, if this process exits during the delay.

        A script that always exits that early never takes over a lane, and would park a new lane
        after each run. Instead, only its first run parks a second lane, and later runs reuse that
        lane. They need no confirmation, because this directory is the only acceptor.
        """
        if self.writer.private_parts is None or not self.writer.last_used_lane:
            return
        lanes = self._parked_alone()
        if len(lanes) > 1:
            # `_available` sorts by name, so a regular takeover would choose this lane last.
            self.writer.lane = max(lanes)
            self._owned[self.writer.lane] = None
            self._move_private_parts()

    # Tombstones (rule 4).

    def _unowned_lanes(self) -> list[str]:
        """Return the lanes that have stable tombstones, and appear to have no running owner."""
        members = (self._membership.me, *self._membership.others())
        running = tuple(replica_name(member.extensions) for member in members)

        def has_owner(lane: str) -> bool:
            if lane in self._records:
                # A recipient never catches up if a crash has destroyed updates that it waits for.
                return self._records[lane].owner in running and lane not in self._unchecked
            # A lane without a record belongs to its creator, whose ID starts the lane's name.
            return lane.startswith(running) and not self._map.versions(lane)

        # Release 0.3.0 had no lanes. Its parts are listed under "", and are not archived.
        return [lane for lane in self.writer.tombstones if lane and not has_owner(lane)]

    def _collect_tombstones(self, now: int) -> None:
        """Remove the tombstones in the lanes that this process owns (rule 4).

        `writer.tombstones` has only stable tombstones.
        """
        tombstones = self.writer.tombstones
        for lane in (self._default_lane, *self._owned):
            if lane not in tombstones:
                continue
            limit = MAX_TOMBSTONES_PER_SLICE * self._shared.pacer.slices
            keys = list(islice(tombstones[lane], limit))
            self._store.remove_tombstones(keys)
            for key in keys:
                del tombstones[lane][key]
            if tombstones[lane]:
                self._timers.set("retry", now + MILLISECOND, self.run_pending)
            else:
                del tombstones[lane]


def _encode_takeover(lane: str, dot: Dot, acceptor: str) -> bytes:
    """Return the request that asks the directory `acceptor` to confirm the takeover `dot`."""
    return lane.encode() + b"\0" + pack([*dot, acceptor])


def _parse(value: Value) -> LaneRecord | None:
    """Return the record that a map value encodes, or None if it is malformed."""
    match value:
        case [str(owner), [*acceptors], bool(is_spare), *optional] if owner or acceptors:
            writer_id = optional[0] if optional and not acceptors else None
            return LaneRecord(owner, tuple(map(str, acceptors)), is_spare, writer_id)
    return None
