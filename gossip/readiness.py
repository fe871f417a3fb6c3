"""Decides when a newly started member is ready.

A member is *ready* once every other running member has *admitted* it, that is, confirmed it is
listed as alive, and it has received all the data that those members had at that moment. A rolling
restart must wait for readiness. In a cluster without disks, proceeding earlier loses data that has
not been replicated yet. A new member therefore sends `AdmissionRequest` messages until each member
has responded.

Members that start together may at first know only each other, and must not mistake this group for
the cluster. So a new member *waits* until it is admitted by a member that is no longer waiting, or
until every seed address has responded or been silent for `JOIN_TIMEOUT_NS`. In the latter case it
may be the first member of the cluster. When a member stops waiting, it releases the members it
admitted in the meantime.

A seed does not count as silent if it has a different secret, an incompatible version or this
member's name. A rollout with a wrong setting therefore stops at the first member.

Once ready, a member stays ready until it leaves. Later problems show in the quorum view.
"""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b

from coterie.crdt import CausalContext, Store

from .effects import Readiness
from .member import MEMBER_CACHE_SIZE, Address, Claim, Recipient
from .members.reconnect import JOIN_TIMEOUT_NS, Reconnect
from .peer_context import PeerContext
from .replication.lanes import Lanes
from .replication.push_pull import Replication
from .timing import MILLISECOND, SECOND
from .wire.claims import encode_claim
from .wire.messages import HASH_BYTES, Admission, AdmissionRequest, Buckets, encode_claims

MAX_CLAIMS_PER_RELEASE = 4
"""Maximum number of claims sent with the admission that releases a waiting member. This many
usually fit in one datagram.
"""

UNREACHABLE_WARNING_DELAY_NS = 10 * SECOND
"""How long a member may ignore admission requests before a warning is emitted. Most crashed members
are declared failed sooner.
"""

RETRY_INTERVAL_NS = 100 * MILLISECOND
"""Initial interval between admission requests. It doubles up to `MAX_RETRY_INTERVAL_NS`."""

MAX_RETRY_INTERVAL_NS = SECOND

MAX_ADMISSION_REQUESTS = 8
"""Maximum number of admission requests per round. If fifty members start together, each would
otherwise contact all the rest before they have received its claim.
"""

MAX_REQUIRED_ADMISSIONS = 64
"""Maximum number of members that must admit a new member. In a larger cluster, any 64 members are a
sufficient sample.
"""

MAX_CACHED_CONTEXTS = MAX_REQUIRED_ADMISSIONS
"""Maximum number of causal contexts that are cached by hash."""


class AdmissionStatus(IntEnum):
    """The responder's view of the member that requested admission."""

    UNKNOWN = 0
    """The requester's claim has not arrived, or the member table is full."""
    ADMITTED = 1
    GONE = 2
    """The requester is listed as failed or left."""
    OUTRANKED = 3
    """Another process has the requester's name, or a higher epoch is known for it."""
    ADMITTED_EARLY = 4
    """The requester is admitted, but the responder is still waiting itself. Releases before 0.3
    treat this status as `UNKNOWN` and retry.
    """


_REASONS = {
    AdmissionStatus.UNKNOWN: "{} does not know this member yet",
    AdmissionStatus.GONE: "{} considers this member, advertised at {}, to have failed or left",
    AdmissionStatus.OUTRANKED: "{} knows another process with this member's name",
}


class ReadinessCheck:
    """Requests admission for this member, and responds to the requests of other members."""

    def __init__(
        self,
        shared: PeerContext,
        *,
        store: Store,
        replication: Replication,
        reconnect: Reconnect,
        lanes: Lanes,
        renames_on_conflict: bool,
    ) -> None:
        """Store the components. With `renames_on_conflict`, a name conflict needs no warning."""
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(ReadinessCheck)
        self._random = shared.random.stream("admission")
        self._outbox = shared.outbox
        self._store = store
        self._replication = replication
        self._reconnect = reconnect
        self._warnings = shared.warnings
        self._lanes = lanes
        self._renames_on_conflict = renames_on_conflict
        self._admitted: dict[str, tuple[int, CausalContext]] = {}
        """The epoch and the causal context of each member that has admitted this member."""
        self._requested: dict[str, int] = {}
        """The epoch of each member that was sent a request, least recently contacted first."""
        self._rejections: dict[str, AdmissionStatus] = {}
        self._is_waiting = True
        """Whether there may be an existing cluster this member has not reached yet."""
        self._admitted_early: dict[str, bytes] = {}
        """The members admitted while waiting, each with the local data hash at that time."""
        self._wait_until = 0
        """The wait lasts at least until this time, because more seeds may be resolved or because a
        seed has rejected this member.
        """
        self._rejection_reason = ""
        self._started_at = 0
        self._has_seeds = False
        self._retry_interval = RETRY_INTERVAL_NS
        self._last_checked: tuple[object, ...] = ()
        """The inputs of the last check in `settle`, which is skipped if they have not changed."""
        self._contexts: dict[bytes, CausalContext] = {}
        """Received causal contexts by hash. Most members have the same context."""

    def start(self, now: int, *, is_open: bool) -> None:
        """Start requesting admission. `is_open` means that more seeds are still being resolved."""
        self._started_at = now
        self._wait_until = now + JOIN_TIMEOUT_NS if is_open else now
        self._has_seeds = is_open or bool(self._reconnect.awaited_addresses(now))
        self._retry(now)

    def on_addresses(self, now: int, *, is_open: bool) -> None:
        """Re-evaluate readiness after the seed addresses have changed."""
        if not is_open and not self._rejection_reason:
            self._wait_until = now
        if not self._shared.readiness.ready:
            self._evaluate(now)

    def on_notice(self, source: Address, now: int) -> None:
        """Extend the wait, because the process at `source` cannot decrypt this member's
        datagrams.
        """
        self._record_rejection(f"{source} answers, and cannot read what this member sends", now)

    def on_name_conflict(self, source: Address, now: int) -> None:
        """Extend the wait, because an older process at `source` has this member's name."""
        self._record_rejection(f"{source} has this member's name", now)

    def _record_rejection(self, reason: str, now: int) -> None:
        self._rejection_reason, self._wait_until = reason, now + JOIN_TIMEOUT_NS

    def forget(self, name: str) -> None:
        """Stop waiting for the data of the member `name`, which has failed, left or restarted."""
        self._admitted.pop(name, None)
        self._admitted_early.pop(name, None)
        self._set_rejection(name, None)

    def _set_rejection(self, name: str, status: AdmissionStatus | None) -> None:
        """Record why the member `name` rejected this member, or clear the rejection with None."""
        self._rejections.pop(name, None)
        if status is not None:
            self._rejections[name] = status
        statuses = self._rejections.values()
        self._shared.is_rejected = (
            AdmissionStatus.GONE in statuses or AdmissionStatus.OUTRANKED in statuses
        )

    def renamed(self, now: int) -> None:
        """Restart the check after a rename, because earlier admissions were for the old name."""
        if not self._shared.readiness.ready:
            self._admitted, self._rejections, self._requested = {}, {}, {}
            self._shared.is_rejected = False
            self._retry_interval = RETRY_INTERVAL_NS
            self._retry(now)

    def settle(self, now: int) -> None:
        """Send requests to newly discovered members, and check whether the awaited data arrived."""
        if self._shared.readiness.ready or "admission" not in self._timers:
            return
        self._shared.work.add("admission")
        known = (
            self._membership.version,
            self._store.version,
            self._reconnect.last_join_response,
            self._lanes.is_acquiring,
        )
        if known != self._last_checked:
            self._last_checked = known
            wanted = min(len(self._membership.others()), MAX_REQUIRED_ADMISSIONS)
            if wanted - len(self._admitted) > MAX_ADMISSION_REQUESTS:
                self._wait_reason(now)
                # Too many admissions are pending, so leave the requests to `_retry`.
                return
            pending = self._pending()
            # If many members are pending, wait, so that gossip delivers this member's claim first.
            if len(pending) <= MAX_ADMISSION_REQUESTS:
                self._send_requests(
                    [other for other in pending if self._requested.get(other.name) != other.epoch]
                )
            self._evaluate(now)

    def _retry(self, now: int) -> None:
        """Send a round of requests, starting with the least recently contacted members."""
        self._evaluate(now)
        if not self._shared.readiness.ready:
            self._shared.work.add("admission")
            order = {name: position for position, name in enumerate(self._requested)}
            pending = sorted(self._pending(), key=lambda other: order.get(other.name, -1))
            # Members that have already responded may have stopped waiting since.
            early = self._required() if self._is_waiting else []
            early = sorted(early, key=lambda other: order.get(other.name, -1))
            self._send_requests((pending or early)[:MAX_ADMISSION_REQUESTS])
            others = self._membership.others()
            # When many members start together, a table sync finds those not yet known here.
            if len(others) > MAX_ADMISSION_REQUESTS:
                buckets = Buckets(self._membership.bucket_hashes())
                first = now - self._started_at < 2 * RETRY_INTERVAL_NS
                met = self._membership.get(self._reconnect.last_join_response[0]) if first else None
                self._outbox.send_message(met or self._random.choice(others), buckets)
            silent = [o.name for o in pending if o.name in order and o.name not in self._rejections]
            if silent and now - self._started_at >= UNREACHABLE_WARNING_DELAY_NS:
                self._warn_unreachable(silent[0], now)
            self._timers.set("admission", now + self._retry_interval, self._retry)
            if len(pending) <= MAX_ADMISSION_REQUESTS:
                self._retry_interval = min(2 * self._retry_interval, MAX_RETRY_INTERVAL_NS)

    def _warn_unreachable(self, name: str, now: int) -> None:
        """Warn that the member `name` cannot reach this member's advertised address.

        Probes can still succeed, because acks go to the source address of the probe, whereas
        admissions go to the advertised address.
        """
        self._warnings.warn("unreached", now, self._membership.me.address, name)

    def _send_requests(self, others: list[Claim]) -> None:
        known = next(reversed(self._contexts), NO_CONTEXT_HASH)
        for other in others:
            self._requested.pop(other.name, None)
            self._requested[other.name] = other.epoch
            self._outbox.send_message(other, AdmissionRequest(known))

    def _evaluate(self, now: int) -> None:
        """Update the readiness status, and notify the peer when the member becomes ready."""
        awaited = self._wait_reason(now)
        reason = self._pending_reason() or awaited
        if not reason and self._lanes.acquire(now):
            reason = "it is inheriting a counter lane"
        if reason:
            self._shared.readiness = Readiness(ready=False, reason=reason)
            return
        alone = not self._membership.others()
        reason = "no other member answered" if alone else ""
        self._shared.readiness = Readiness(ready=True, reason=reason)
        if alone and self._has_seeds:
            self._warnings.warn("alone", now)
        self._timers.stop("admission")
        self._shared.hooks.on_ready()
        self._admitted, self._rejections, self._contexts, self._requested = {}, {}, {}, {}
        self._shared.is_rejected = False

    def _wait_reason(self, now: int) -> str:
        """Return why this member is still waiting for its seeds, or end the wait and return ""."""
        if self._is_waiting:
            addresses = self._reconnect.awaited_addresses(now)
            if now < self._wait_until or addresses:
                if addresses and self._membership.others():
                    return self._rejection_reason or f"{addresses[0]} has not answered yet"
                return self._rejection_reason or "no other member has answered yet"
            self._end_wait()
        return ""

    def _end_wait(self) -> None:
        """Stop waiting, and release the members that were admitted during the wait."""
        self._is_waiting = False
        held = self._replication.hash()
        # The released members must also be admitted by the members that ended this wait, and may
        # not know them yet.
        met = [
            other for other in self._membership.others() if other.name not in self._admitted_early
        ]
        claims = (
            [encode_claims([encode_claim(other) for other in met[:MAX_CLAIMS_PER_RELEASE]])]
            if met
            else []
        )
        for name, earlier_hash in self._admitted_early.items():
            known = self._membership.get(name)
            if known is not None and known.state.running:
                context = b"" if earlier_hash == held else self._store.summary()
                admission = Admission(int(AdmissionStatus.ADMITTED), held, context)
                self._outbox.send_message(known, admission, *claims)
        self._admitted_early = {}

    def _pending_reason(self) -> str:
        """Return which admission or data is still missing, or "" if nothing is."""
        pending = self._pending()
        for other in pending:
            status = self._rejections.get(other.name)
            if status is not None:
                return _REASONS[status].format(other.name, self._membership.me.address)
        if pending:
            return f"{pending[0].name} has not answered yet"
        for name, (_, context) in self._admitted.items():
            if not self._store.context.covers(context):
                return f"data that {name} holds has not arrived yet"
        return ""

    def _pending(self) -> list[Claim]:
        """Return the required members that have not admitted this member yet."""
        admitted = self._admitted
        return [o for o in self._required() if admitted.get(o.name, (None,))[0] != o.epoch]

    def _required(self) -> list[Claim]:
        """Return the members that must admit this member: all, or a sample in a large cluster."""
        others = self._membership.others()
        if len(others) <= MAX_REQUIRED_ADMISSIONS:
            return others
        me = self._membership.me.name
        return sorted(others, key=lambda other: _rank(me, other.name))[:MAX_REQUIRED_ADMISSIONS]

    # Messages.

    def on_request(self, request: AdmissionRequest, reply_to: Recipient, epoch: int) -> None:
        """Respond with the requester's admission status and the local causal context."""
        known = self._membership.get(reply_to.name)
        if known is None or known.epoch < epoch:
            status = AdmissionStatus.UNKNOWN
        elif known.epoch > epoch:
            status = AdmissionStatus.OUTRANKED
        else:
            status = AdmissionStatus.ADMITTED if known.state.running else AdmissionStatus.GONE
        held = self._replication.hash()
        if known is None:
            self._outbox.send_message(reply_to, Admission(int(status), held, b""))
            return
        # Include the claim, so the requester can refute it or rename itself.
        if status is not AdmissionStatus.ADMITTED:
            self._outbox.send_about(reply_to, known, Admission(int(status), held, b""))
            return
        # Respond to the advertised address, so a replayed request cannot direct a large
        # response at a third party.
        context = b"" if request.known == held else self._store.summary()
        if self._is_waiting:
            status = AdmissionStatus.ADMITTED_EARLY
            self._admitted_early[reply_to.name] = held
        self._outbox.send_message(known, Admission(int(status), held, context))

    def on_admission(self, admission: Admission, sender: str, epoch: int, now: int) -> None:
        """Process the response to an admission request."""
        known = self._membership.get(sender)
        if self._shared.readiness.ready or known is None or known.epoch != epoch:
            return
        if not known.state.running:
            # The data of a failed member may never arrive, so do not wait for it.
            return
        if admission.status not in (AdmissionStatus.ADMITTED, AdmissionStatus.ADMITTED_EARLY):
            try:
                status = AdmissionStatus(admission.status)
            # A later protocol version may define more statuses.
            except ValueError:
                status = AdmissionStatus.UNKNOWN
            self._set_rejection(sender, status)
            renames_on_conflict = status is AdmissionStatus.OUTRANKED and self._renames_on_conflict
            if status is AdmissionStatus.GONE:
                self._warn_unreachable(sender, now)
            elif status is AdmissionStatus.OUTRANKED and not renames_on_conflict:
                self._warnings.warn("not admitted", now, known.address, sender)
            return
        if admission.context:
            held = self._replication.receive_context(sender, epoch, admission.context, now)
            self._contexts[admission.held] = held
            if len(self._contexts) > MAX_CACHED_CONTEXTS:
                del self._contexts[next(iter(self._contexts))]
        elif admission.held not in self._contexts:
            # The context was evicted from the cache. The next request fetches it again.
            return
        self._set_rejection(sender, None)
        self._admitted[sender] = epoch, self._contexts[admission.held]
        if self._is_waiting and admission.status == AdmissionStatus.ADMITTED:
            self._end_wait()
        # Evaluate in `settle`, because the rest of the datagram may announce more members.
        self._last_checked = ()


@lru_cache(MEMBER_CACHE_SIZE)
def _rank(me: str, other: str) -> bytes:
    """Return the rank of `other` in the sample for `me`. Each member gets a different sample."""
    return blake2b(f"{me}\0{other}".encode()).digest()


NO_CONTEXT_HASH = bytes(HASH_BYTES)
"""A placeholder that matches no causal context."""
