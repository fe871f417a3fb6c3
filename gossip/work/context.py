"""What the parts of a queue need from the member and from the application."""

from typing import NamedTuple, Protocol

from coterie.crdt import Store
from coterie.gossip.coordination.presence import Presences
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.persistence import Persistence
from coterie.gossip.replication.replication import Replication
from coterie.gossip.support.internal_maps import InternalMap, InternalMaps
from coterie.gossip.timing import MILLISECOND, SECOND

from .completions import Completions

RETRY_INTERVAL_NS = 100 * MILLISECOND
"""How soon another task is woken if the first one takes no job, or the member cannot work yet."""

MAX_WAIT_FOR_TURN_NS = 60 * SECOND
"""The wait usually takes at most a second, but the owner of the job's key may not respond."""


class Failure(NamedTuple):
    """Why a job was set aside."""

    reason: str
    attempts: int
    member: str | None
    """The member that made the last attempt, if its name is still known."""


class Tasks(Protocol):
    """The application's tasks and threads that work on one queue."""

    def has_waiters(self) -> bool:
        """Return whether any of them waits for a job."""

    def wake_one(self) -> None:
        """Make the one that has waited longest call `WorkQueue.take`."""

    def on_set_aside(self, failure: Failure, kind: str, /) -> None:
        """Report that a job has moved to the map of failed jobs. `kind` is that of its `Reason`."""


class Terms(NamedTuple):
    """What a task asks for."""

    timeout: int
    attempts: int
    is_paced: bool = False
    """Whether the job must wait for its turn, and starts only with `WorkQueue.start_turn`."""

    @property
    def first_timeout(self) -> int:
        """The timeout of a job that is handed out. It includes the wait for a turn."""
        return self.timeout + MAX_WAIT_FOR_TURN_NS * self.is_paced


class QueueContext(NamedTuple):
    """The components that all queues of a member use."""

    shared: PeerContext
    store: Store
    maps: InternalMaps
    presences: Presences
    replication: Replication
    persistence: Persistence
    completions: Completions
    names: InternalMap
