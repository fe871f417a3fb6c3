"""Numbers the requests of pulls and range syncs, so that responses can be matched with them.

A small request triggers a large response, so a replayed request could be used for amplification.
Each request therefore has a higher number than its sender's previous one, and is served only once.

Pulls and range syncs are checked separately. A `RangeRequest` waits in the transport, whereas a
small `Pull` is sent at once. With a single check, each pull would make the request that it
overtakes look like a replay, and a member that keeps pulling might never finish its range sync.
"""

from enum import Enum, auto

from coterie.gossip.member import Claim
from coterie.gossip.peer_context import PeerContext

NO_REQUEST_ID = 0
"""The number of a `Pull` that asks only for a causal context, and of a `Delta` that is pushed."""

REPLAY_WINDOW_REQUEST_IDS = 1024
"""How many of a member's most recent request numbers count as replays: minutes' worth for the
busiest member. Older numbers are accepted, because otherwise a single forged pull with a huge
number would lock out the real member forever.
"""


class RequestKind(Enum):
    PULL = auto()
    RANGE_SYNC = auto()


class RequestIds:
    """Numbers this member's requests, and detects replays of other members' requests."""

    def __init__(self, shared: PeerContext) -> None:
        self._last_allocated = shared.random.stream("replication").getrandbits(32)
        self._latest_request_ids: dict[str, dict[RequestKind, tuple[int, int]]] = {}
        """The epoch and the latest request number, by requester and kind."""

    def allocate(self) -> int:
        """Return the request number for a new request."""
        self._last_allocated += 1
        return self._last_allocated

    def accept(self, sender: Claim, kind: RequestKind, request_id: int) -> bool:
        """Record a request from `sender`, or return False if the request is a replay."""
        by_kind = self._latest_request_ids.setdefault(sender.name, {})
        epoch, latest = by_kind.get(kind, (sender.epoch, 0))
        if epoch == sender.epoch and latest - REPLAY_WINDOW_REQUEST_IDS < request_id <= latest:
            return False
        by_kind[kind] = (sender.epoch, request_id)
        return True

    def forget(self, name: str) -> None:
        """Discard the request numbers of a member that is gone or has restarted."""
        self._latest_request_ids.pop(name, None)
