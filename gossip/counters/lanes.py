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
   acceptor that was never cloned is enough to prevent two owners. A delay protects a lane that has
   only one acceptor.

`lane_ownership.py` implements rules 1 to 4, and `parked_lanes.py` the takeovers of rule 6. This
module decides who gets which lane, which is policy and affects only space:

* A leaving member hands its lanes to its successor, or parks them. The successor has inherited
  these lanes without asking, so they are spare.
* A starting process requests a lane from a member that has a spare lane, or from the first acceptor
  of a parked lane. Only that acceptor takes over a parked lane, so takeovers rarely compete.
"""

from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple

from coterie.crdt import Store
from coterie.gossip.counters.archived_parts import ArchivedParts
from coterie.gossip.counters.erased_parts import ErasedParts
from coterie.gossip.counters.lane_ownership import PARKED, LaneOwnership, LaneRecord
from coterie.gossip.counters.parked_lanes import NO, REQUEST_TIMEOUT_NS, YES, ParkedLanes
from coterie.gossip.identity import directory_id
from coterie.gossip.member import Claim, has_disk, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.rpc_kinds import RpcKind

LANE_TIMEOUT_NS = SECOND // 2
"""Maximum time by which waiting for a lane delays readiness or application startup."""

BATCH_RETRY_NS = 10 * MILLISECOND
"""Interval between attempts to write while the application has a batch open."""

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


class LaneRequest(NamedTuple):
    """Another member's request for a lane."""

    caller: Claim
    deadline: int
    respond: Responder


class Lanes:
    """Acquires and hands off the counter lanes of this process.

    `Phase` says whether readiness waits for a lane. The search itself can outlast that wait. While
    this process `_needs_lane`, each `run_pending` makes one attempt, unless an earlier attempt is
    still in one of these states (`is_busy`):

    | State of the attempt | Shown by                 | Ends with                              |
    | -------------------- | ------------------------ | -------------------------------------- |
    | Requested            | `_is_requesting`         | The response, or its timeout           |
    | Granted              | The timer "await record" | The switch to the lane, or the timeout |
    | Taking over          | `ownership.takeovers`    | Ownership, or a competing takeover     |
    | Catching up          | `ownership.unchecked`    | The previous owner's last updates      |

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
        self._shared = shared
        self._rpc = rpc
        self._flush = flush
        self.ownership = LaneOwnership(shared, store, maps)
        self.writer = self.ownership.writer
        """The state that is shared with the store, which reads it for every increment."""
        self._parked = ParkedLanes(shared, rpc, self.ownership, flush, when_saved, has_data_of)
        self._erased_parts = ErasedParts(shared, self.ownership)
        self.archive = ArchivedParts(shared, self.ownership)
        rpc.handlers[RpcKind.LANE_REQUEST] = self._on_lane_request
        self._phase = Phase.SYNCING
        self._requests: deque[LaneRequest] = deque()
        """The requests of other members for a lane, oldest first."""
        self._asked: set[str] = set()
        """The replicas of the members that were asked for a lane. No member is asked twice."""
        self._is_requesting = False
        """Whether a request is in flight. The lane can arrive before the response does."""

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
        return bool(self.ownership.records)

    @property
    def has_lane(self) -> bool:
        """Whether this process has a lane worth handing off."""
        return bool(self.ownership.owned) or self.ownership.has_used_default_lane

    @property
    def is_busy(self) -> bool:
        """Whether a lane is being transferred to this process."""
        ownership = self.ownership
        is_granted = "await record" in self._timers and ownership.is_on_default_lane
        return bool(self._is_requesting or is_granted or ownership.takeovers or ownership.unchecked)

    @property
    def _needs_lane(self) -> bool:
        """Whether this process wants a lane, and has not inherited one in the meantime."""
        return self.ownership.wants_lane and self.ownership.is_on_default_lane

    def run_pending(self, now: int) -> None:
        """Act on changed records, serve requests, and collect tombstones."""
        ownership = self.ownership
        ownership.update()
        if not ownership.maps.is_open:
            # The store accepts no writes. Either it is frozen for a leave, or the application is
            # suspended inside a batch. In the second case, retry later.
            if ownership.store.in_batch:
                self._timers.set("retry", now + BATCH_RETRY_NS, self.run_pending)
            return
        if self._parked.is_delaying:
            self._parked.check_delay(now)
        self._serve_requests(now)
        self._request_lane(now)
        if not self._parked.is_delaying and not ownership.takeovers:
            self._timers.stop("await cluster")
        # `housekeeping` marks these writes as the protocol's own. An observer does not delay its
        # leave for such writes.
        with self._shared.housekeeping():
            # Tombstones that do not fit into this slice need another call.
            if ownership.collect_tombstones(MAX_TOMBSTONES_PER_SLICE * self._shared.pacer.slices):
                self._timers.set("retry", now + MILLISECOND, self.run_pending)
            self._erased_parts.run_pending((ownership.default_lane, *ownership.owned), now)
            self.archive.run_pending(now)
        for lane in ownership.owned:
            # Remove a writer ID that has been taken, or a crash would leave it there forever.
            if ownership.records[lane].writer_id:
                ownership.write(lane, ownership.records[lane]._replace(writer_id=None))

    def on_member_changed(self) -> None:
        # A private part (`parked_lanes.py`) could count twice if it moved after another member had
        # received it. None means that no part may move.
        if self.writer.private_parts is not None and len(self._membership.claims()) > 1:
            self.writer.private_parts = None
        # A parked lane may have become available, because its last acceptor has returned.
        if self.ownership.wants_lane and self.ownership.records:
            self._shared.work.add("lanes")

    # Acquiring a lane.

    def await_cluster(self, now: int) -> None:
        """Delay takeovers if needed, because a cluster may know this member's address.

        Readiness waits while the timer "await cluster" runs. `run_pending` stops the timer early,
        once neither the delay nor a takeover is in progress.
        """
        if self._parked.parked_alone():
            self._parked.start_delay(now)
            self._timers.set("await cluster", self._parked.contact_deadline, self._on_wait_over)

    def _on_wait_over(self, now: int) -> None:
        """Begin the delayed takeover if it is due, and let readiness wait briefly for its end."""
        self.run_pending(now)
        if self.ownership.takeovers:
            self._timers.set("await cluster", now + LANE_TIMEOUT_NS, self.run_pending)

    def start_acquiring(self, now: int) -> None:
        """Begin to acquire a lane, once this process has synced. Later calls do nothing."""
        if self._phase is Phase.SYNCING:
            self._phase = Phase.ACQUIRING
            self.run_pending(now)
            if self.is_acquiring:
                self._timers.set("unblock", now + LANE_TIMEOUT_NS, self._unblock_readiness)

    def _unblock_readiness(self, _now: int) -> None:
        """Let the member become ready, with or without a lane. The search for a lane can go on."""
        if self._phase is Phase.ACQUIRING:
            self._phase = Phase.RUNNING
        self._timers.stop("unblock")

    def _request_lane(self, now: int) -> None:
        """Request a lane from the next member that may have one, if this process needs a lane."""
        if self._phase is Phase.SYNCING or (self._needs_lane and self.is_busy):
            return
        member = self._next_member_to_ask() if self._needs_lane else None
        if member is None:
            self._unblock_readiness(now)
        elif member is self._membership.me:
            self._parked.take_over_next(now)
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
        self._shared.work.add("lanes")

    def _next_member_to_ask(self) -> Claim | None:
        """Return the member to ask for a lane, which may be this member."""
        me = self._membership.me
        records = self.ownership.records
        directories = self._parked.members_by_directory()
        members = [directories[records[lane].acceptors[0]] for lane in self._parked.available()]
        if me in members:
            return me
        # Request spare lanes only during startup. Afterwards, the next member to start needs them
        # more.
        if self.is_acquiring:
            running = {replica_name(other.extensions): other for other in self._membership.others()}
            spare = (record.owner for record in records.values() if record.is_spare)
            members = [running[owner] for owner in spare if owner in running] + members
        unasked = (claim for claim in members if replica_name(claim.extensions) not in self._asked)
        return next(unasked, None)

    # Serving lane requests.

    def _on_lane_request(
        self, caller: Claim, _body: bytes, deadline: int, respond: Responder, now: int
    ) -> None:
        if self.ownership.maps.is_leaving:
            respond(NO, now)
        else:
            self._requests.append(LaneRequest(caller, deadline, respond))
            self._shared.work.add("lanes")

    def _serve_requests(self, now: int) -> None:
        """Give a lane to each waiting member, taking over parked lanes as needed."""
        while self._requests and self._phase is not Phase.SYNCING:
            caller, deadline, respond = self._requests[0]
            lane = self.ownership.spare_lane()
            if now < deadline and lane is None:
                self._take_over_for_requests(now)
                if self._expects_surplus_lane():
                    # The request stays queued for a later `run_pending`.
                    return
            if now < deadline and lane is not None:
                recipient = replica_name(caller.extensions)
                self.ownership.hand_off(lane, LaneRecord(recipient, (), is_spare=False))
                self._flush(now)
                respond(YES, now)
            else:
                respond(NO, now)
                record = self.ownership.records.get(self.writer.lane)
                # Stop advertising the lane as spare, so that no further requests are wasted.
                if record is not None and record.is_spare:
                    self.ownership.write(self.writer.lane, record._replace(is_spare=False))
            self._requests.popleft()

    def _take_over_for_requests(self, now: int) -> None:
        """Begin a takeover for each request, and one for this process if it needs a lane."""
        needed = len(self._requests) + int(self._needs_lane)
        while len(self.ownership.takeovers) < needed:
            if not self._parked.take_over_next(now):
                break

    def _expects_surplus_lane(self) -> bool:
        """Return whether more lanes are on their way than this process needs for itself."""
        # An unchecked lane may be one that this process is about to own.
        incoming = self.ownership.takeovers.keys() | self.ownership.unchecked.keys()
        return len(incoming) > int(self._needs_lane)

    # Leaving.

    def stop_acquiring(self, now: int) -> None:
        """End the search for a lane for good, because this member is leaving."""
        self.ownership.wants_lane = False
        self._unblock_readiness(now)

    def hand_off_all(self, successor: Claim | None, recent: Iterable[str]) -> None:
        """Hand all lanes to `successor`, or park them, because this member stops.

        Args:
            successor: The member that has agreed to inherit, if any.
            recent: The directories of the absent members that are expected, or that left recently.
        """
        ownership = self.ownership
        ownership.update()
        self._parked.reuse_after_short_run()
        me = self._membership.me
        lanes = list(ownership.owned)
        # The default lane is worth passing on only if this process is writing in it.
        if ownership.is_on_default_lane and ownership.has_used_default_lane:
            lanes.append(ownership.default_lane)
        own = [directory_id(me.key)] if has_disk(me.extensions) else []
        # A lane that goes to a member without a disk is lost when the whole cluster stops.
        if successor is not None and (has_disk(successor.extensions) or not own):
            record = LaneRecord(replica_name(successor.extensions), (), is_spare=True)
        else:
            acceptors = [*own, *sorted(self._parked.members_by_directory()), *sorted(recent)]
            record = LaneRecord(PARKED, tuple(dict.fromkeys(acceptors)), is_spare=False)
        # With neither a successor nor a data directory as an acceptor, no lane is passed on.
        if record.owner != PARKED or record.acceptors:
            for lane in lanes:
                ownership.hand_off(lane, record)
