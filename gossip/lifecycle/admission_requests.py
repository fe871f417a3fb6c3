"""Sends a starting member's admission requests, and records the responses.

The starting member needs an admission from every running full member, or from a sample of them in a
large cluster. Observers are asked only while no other full member runs, in case they have data.

Two members may be unable to reach each other although both are healthy. After a request times out,
the next request therefore also goes through a relay.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from hashlib import blake2b
from random import Random
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.gossip.member import (
    ALIVE,
    MEMBER_CACHE_SIZE,
    OLDEST_PROTOCOL,
    Address,
    Claim,
)
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import (
    HASH_BYTES,
    AdmissionRequest,
    IndirectAdmissionRequest,
)

from .admission_responder import AdmissionStatus

UNREACHABLE_WARNING_DELAY_NS = 10 * SECOND
"""How long a member may ignore admission requests before a warning is emitted. Most crashed members
are declared failed sooner.
"""

MAX_MEMBER_REQUESTS = 3
"""Number of attempts in which a waiting member also asks for the claims of other members."""

MAX_REQUIRED_ADMISSIONS = 64
"""Maximum number of members that must admit a new member. In a larger cluster, any 64 members are a
sufficient sample.
"""

MAX_OBSERVER_ATTEMPTS = 3
"""Maximum number of unanswered admission requests to an observer."""

MAX_CACHED_CONTEXTS = MAX_REQUIRED_ADMISSIONS
"""Maximum number of causal contexts that are cached by hash."""

NO_CONTEXT_HASH = bytes(HASH_BYTES)
"""A placeholder that matches no causal context."""


_REJECTION_REASONS = {
    AdmissionStatus.UNKNOWN: "{} does not know this member yet",
    AdmissionStatus.DEPARTED: "{} considers this member, advertised at {}, to have failed or left",
    AdmissionStatus.OUTRANKED: "{} knows another process with this member's name",
}


class Request(NamedTuple):
    """The latest admission request to one member."""

    epoch: int
    attempts: int = 0
    """The number of requests since the last response."""
    first_sent_at: int = 0
    """The time of the first of these requests."""
    expires_at: int = 0
    relay: str = ""
    """The member that delivered the last response, or "" if that response came directly."""


class AdmissionRequests:
    """Tracks which members have admitted this member. All state is discarded once it is ready.

    Args:
        is_searching: Returns whether this member may not have found its cluster yet.
        probe_relays: A live mapping from a member to the relay through which a probe last reached
            the member.
    """

    def __init__(
        self,
        shared: PeerContext,
        is_searching: Callable[[], bool],
        probe_relays: Mapping[str, str | None],
        random: Random,
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._is_searching = is_searching
        self._probe_relays = probe_relays
        self._random = random
        self._requested: dict[str, Request] = {}
        """The latest request to each member, least recently contacted first."""
        self._admitted: dict[str, int] = {}
        """The epoch of each member that has admitted this member."""
        self._rejections: dict[str, AdmissionStatus] = {}
        """The status from each member whose latest response was a rejection."""
        self._contexts: dict[bytes, CausalContext] = {}
        """Received causal contexts by hash. Most members have the same context."""

    # Which members to ask.

    def required(self) -> list[Claim]:
        """Return the members that must admit this member: all, or a sample in a large cluster."""
        others = self._membership.full_others() or self._responsive_observers()
        if len(others) <= MAX_REQUIRED_ADMISSIONS:
            return others
        me = self._membership.me.name
        return sorted(others, key=lambda other: _rank(me, other.name))[:MAX_REQUIRED_ADMISSIONS]

    def _responsive_observers(self) -> list[Claim]:
        """Return the observers, without those that ignore requests and may be suspended."""
        return [
            other
            for other in self._membership.others()
            if other.is_observer
            and (self._latest_request(other) or Request(other.epoch)).attempts
            < MAX_OBSERVER_ATTEMPTS
        ]

    def pending(self) -> list[Claim]:
        """Return the required members that have not admitted this member yet."""
        return [c for c in self.required() if self._admitted.get(c.name) != c.epoch]

    def wait_reason(self, pending: list[Claim]) -> str | None:
        """Return why one of the `pending` members has not admitted this member, if any."""
        for other in pending:
            if other.newest < OLDEST_PROTOCOL:
                return too_old_reason(other.name, other.newest)
            status = self._rejections.get(other.name)
            if status is not None:
                return _REJECTION_REASONS[status].format(other.name, self._membership.me.address)
        return f"{pending[0].name} has not answered yet" if pending else None

    @property
    def admission_count(self) -> int:
        return len(self._admitted)

    def has_admitted(self, other: Claim) -> bool:
        return self._admitted.get(other.name) == other.epoch

    def was_asked(self, other: Claim) -> bool:
        return self._latest_request(other) is not None

    def least_recent_first(self, others: list[Claim]) -> list[Claim]:
        """Sort `others` by their latest request, starting with those that were never asked."""
        order = {name: position for position, name in enumerate(self._requested)}
        return sorted(others, key=lambda other: order.get(other.name, -1))

    def is_in_flight(self, other: Claim, now: int) -> bool:
        request = self._latest_request(other)
        return request is not None and now < request.expires_at

    def is_unresponsive(self, other: Claim, now: int) -> bool:
        """Return whether `other` has ignored requests for long enough to warn the operator."""
        request = self._latest_request(other)
        if request is None or not request.attempts or other.name in self._rejections:
            return False
        return now - request.first_sent_at >= UNREACHABLE_WARNING_DELAY_NS

    def _latest_request(self, other: Claim) -> Request | None:
        request = self._requested.get(other.name)
        return request if request is not None and request.epoch == other.epoch else None

    # Sending.

    def send(self, others: list[Claim], now: int) -> None:
        """Send each member a direct request, and also an indirect request if one may be needed."""
        me = self._membership.me
        # A responder omits its context if that has the same hash as the latest cached context.
        known_hash = next(reversed(self._contexts), NO_CONTEXT_HASH)
        is_searching = self._is_searching()
        for other in others:
            previous = self._latest_request(other) or Request(other.epoch)
            # A path that drops large datagrams must not prevent the admission.
            wants_members = is_searching and previous.attempts < MAX_MEMBER_REQUESTS
            self._outbox.send_message(other, AdmissionRequest(known_hash, int(wants_members)))
            relay = self._choose_relay(other, previous)
            if relay is not None:
                request = IndirectAdmissionRequest(me.name, me.epoch, other.name, known_hash)
                self._outbox.send_message(relay, request)
            timeout = self._membership.rtt.timeout(other.name, previous.attempts)
            self._requested.pop(other.name, None)
            self._requested[other.name] = previous._replace(
                attempts=previous.attempts + 1,
                first_sent_at=previous.first_sent_at if previous.attempts else now,
                expires_at=now + timeout,
            )

    def _choose_relay(self, target: Claim, previous: Request) -> Claim | None:
        """Return the relay for the next request to `target`, or None for no indirect request."""
        name = previous.relay or self._probe_relays.get(target.name)
        proven = None if name is None else self._membership.get(name)
        # Alternate with random relays, because the proven relay may have lost its path.
        if proven is not None and proven.state is ALIVE and previous.attempts % 2 == 0:
            return proven
        if previous.attempts == 0:
            return None
        reachable = [
            other
            for other in self._membership.others()
            if self._admitted.get(other.name) == other.epoch
            and not (self._latest_request(other) or Request(other.epoch)).relay
            and other.name != target.name
        ]
        return self._random.choice(reachable) if reachable else None

    # Responses.

    def on_response(self, sender: Claim, relay: str) -> None:
        """Reset the attempts for `sender`, and remember the path that its response took."""
        if sender.name in self._requested:
            self._requested[sender.name] = Request(sender.epoch, relay=relay)

    def on_admitted(self, sender: Claim) -> None:
        self.set_rejection(sender.name, None)
        self._admitted[sender.name] = sender.epoch

    def set_rejection(self, name: str, status: AdmissionStatus | None) -> None:
        """Record why the member `name` rejected this member, or clear the rejection with None."""
        self._rejections.pop(name, None)
        if status is not None:
            self._rejections[name] = status
        statuses = self._rejections.values()
        self._shared.is_rejected = (
            AdmissionStatus.DEPARTED in statuses or AdmissionStatus.OUTRANKED in statuses
        )

    def cached_context(self, context_hash: bytes) -> CausalContext | None:
        return self._contexts.get(context_hash)

    def cache_context(self, context_hash: bytes, context: CausalContext) -> None:
        self._contexts[context_hash] = context
        if len(self._contexts) > MAX_CACHED_CONTEXTS:
            del self._contexts[next(iter(self._contexts))]

    # Discarding state.

    def forget(self, name: str) -> None:
        """Forget the member `name`, which has failed, left or restarted."""
        self._admitted.pop(name, None)
        self._requested.pop(name, None)
        self.set_rejection(name, None)

    def forget_admissions(self) -> None:
        """Treat the members that have admitted this member as if they had never been asked."""
        for name in self._admitted:
            self._requested.pop(name, None)
        self._admitted = {}

    def restart(self) -> None:
        """Forget all requests and their results, but keep the cached contexts."""
        self._requested = {}
        self._admitted = {}
        self._rejections = {}
        self._shared.is_rejected = False

    def finish(self) -> None:
        self.restart()
        self._contexts = {}


def too_old_reason(other: Address | str, protocol: int) -> str:
    return (
        f"{other} speaks protocol version {protocol},"
        f" and this member needs at least version {OLDEST_PROTOCOL}"
    )


@lru_cache(MEMBER_CACHE_SIZE)
def _rank(me: str, other: str) -> bytes:
    """Return the rank of `other` in the sample for `me`. Each member gets a different sample."""
    return blake2b(f"{me}\0{other}".encode()).digest()
