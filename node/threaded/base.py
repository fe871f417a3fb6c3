"""The calls that `BlockingNode` and `AsyncioNode` share: all that do not wait.

Most read or write the node's memory in the thread that calls, in turn with the node's own thread.
The rare ones that also send something are carried out there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import wraps
from itertools import islice
from typing import Any, ClassVar, Concatenate, ParamSpec, TypeVar

from coterie.crdt import CrdtError, NamedValues, Replicated
from coterie.gossip import Address, QuorumView
from coterie.gossip.effects import Readiness
from coterie.node.batches import batch_in_turn
from coterie.node.config import Config, checked_config
from coterie.node.coordination.cache import Cache
from coterie.node.coordination.handles import runtime_of
from coterie.node.coordination.rate_limiters import Limiter
from coterie.node.errors import NodeClosed, NodeError
from coterie.node.messaging import Answers, Broadcast, Listener, Selection
from coterie.node.node import Node, node_for
from coterie.node.node_lock import SharedNodeLock
from coterie.node.subscriptions import Reader, Watcher
from coterie.node.tags import Tags
from coterie.node.threaded import process
from coterie.node.threaded.thread import NodeThread, ThreadedRuntime

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T", bound=Replicated)
K = TypeVar("K")


def in_turn(method: Callable[Concatenate[Node, P], R]) -> Callable[Concatenate[Host, P], R]:
    """The same call in the calling thread, in turn with the node's own."""

    @wraps(method)
    def call(self: Host, /, *args: P.args, **named: P.kwargs) -> R:
        return self._door.call(method, self._node, *args, **named)

    return call


class Host(NamedValues):
    """A node in a thread of its own."""

    START: ClassVar[str]
    """What to try when the node was not started."""

    def __init__(self, config: Config) -> None:
        process.refuse_green_threads()
        self.config = checked_config(config, type(self).__name__)
        self._door = SharedNodeLock()
        self._use_runtime(ThreadedRuntime(config, self.START, self._door))
        self._thread: NodeThread | None = None
        self.tags = Tags(lambda: self._runtime)
        """The tags that other members see beside the name; to be read and changed."""

    def _use_runtime(self, runtime: ThreadedRuntime) -> None:
        self._runtime, self._node = runtime, node_for(runtime)

    # Start and end.

    def _begin(self) -> NodeThread:
        """Start the thread. The node runs when its `started` is done."""
        process.refuse_second(self)
        with self._door.mutex:  # of several threads that start it at once, the first one does
            if self._runs:
                why = "a node can be started again after it has ended"
                what = f"the node {self.name!r} runs already"
                raise NodeError(what, why=why, remedy="another one")
            process.refuse_uwsgi_without_threads()
            # Also where this process was forked while its parent started the node.
            if self._node.phase != "new" or self._runtime.is_running:
                self._use_runtime(self._runtime.successor(self.config))
            process.expect_end(self)
            self._thread = NodeThread(self._node, self._runtime, self)
            return self._thread

    @property
    def _runs(self) -> bool:
        """Whether the thread has not ended."""
        return self._thread is not None and not self._thread.exited.done()

    def _running(self) -> NodeThread:
        if self._thread is None:
            with self._door.turn:  # a forked child is refused, or goes on with its own node
                pass
        if self._thread is None:
            raise NodeClosed("the node was not started", remedy=self.START)
        return self._thread

    def stop(self) -> None:
        """Begin to leave."""
        if self._thread is not None:
            self._thread.stop()

    def wait_for_end(self, timeout: float) -> None:
        """Return when the node has ended, or after so many seconds and its `handover`."""
        if self._thread is not None:
            with suppress(TimeoutError):
                self._thread.exited.result(timeout + self.config.handover)

    def in_forked_child(self) -> None:
        """This is a forked child of the process in which the node runs."""
        self._thread = None

    def _tell_failure(self, error: BaseException | None) -> None:
        """Raise the failure of the node at the end of a block, unless that ends with another error,
        of which it is not the cause.
        """
        if self._thread is None or self._thread.failure in (None, error):
            return
        if error is None or isinstance(error, NodeError | CrdtError):
            raise self._thread.closed_error()

    # Calls.

    @property
    def name(self) -> str:
        """This member's name."""
        return self._node.name

    @property
    def phase(self) -> str:
        """One of new, running, leaving, left."""
        return self._node.phase

    @property
    def id(self) -> str:
        """This member's id, hex."""
        return self._node.id

    @property
    def address(self) -> Address:
        """The address at which other members reach this one."""
        return self._node.address

    @property
    def quorum(self) -> QuorumView:
        """Whether most of the expected members are present, as seen from here; this is advice."""
        with self._door.held():
            return self._node.quorum

    @property
    def readiness(self) -> Readiness:
        """Whether this node can be relied on, and if not, what is missing."""
        with self._door.held():
            return self._node.readiness

    def open_value(self, name: str, kind: type[T]) -> T:
        """The live value of this name; `CrdtError` when the name has another type."""
        door = self._door
        queued = door.busy and door.queue()
        with door.turn:
            if queued:
                door.served()
            return self._node.open_value(name, kind)

    def batch(self) -> AbstractContextManager[None]:
        """Let the changes in a `with` block happen as one: see `Node.batch`. The node and all other
        threads that use it wait until the block ends, so it must be short.
        """
        return batch_in_turn(self._door, lambda: self._runtime.active_peer().store)

    owner = in_turn(Node.owner)
    owners = in_turn(Node.owners)
    leader = in_turn(Node.leader)
    pick = in_turn(Node.pick)

    def mine(self, keys: Iterable[K], *, where: Selection = None, weights: str = "") -> list[K]:
        """Those of the keys that belong to this member."""
        rest, mine = iter(keys), list[K]()
        while some := list(islice(rest, KEYS)):
            mine += self._door.call(self._node.mine, some, where=where, weights=weights)
        return mine

    def limiter(self, name: str, *, rate: int, per: float) -> Limiter:
        """Limit how often something happens at all members together: see `Node.limiter`."""
        return Limiter(lambda: self._runtime, name, rate, per)

    def cache(self, group: str, *, size: int | None = None, ttl: float | None = None) -> Cache:
        """A dictionary of this process, whose values all members can invalidate: see `Node`."""
        return Cache(lambda: self._runtime, self._runtime.caches, group, size, ttl)

    def drop(self, name: str) -> None:
        """Remove everything under a name that was seen here, whatever its type; `KeyError` when
        there is nothing. A large value goes in steps, between which the node works.
        """
        while self._door.call(self._runtime.drop_slice, name):
            pass
        self._door.call(self._node.drop, name)

    expire = in_turn(Node.expire)
    members = in_turn(Node.members)
    names = in_turn(Node.names)
    digest = in_turn(Node.digest)
    converged = in_turn(Node.converged)
    rtt = in_turn(Node.rtt)
    statistics = in_turn(Node.statistics)
    shards = in_turn(Node.shards)

    def why(self, name: str) -> list[dict[str, Any]]:
        """The suspicions of a member that are known here, the latest first: see `Node.why`."""
        with self._door.held():
            self._runtime.active_peer()
            return self._node.why(name)

    force_leave = in_turn(Node.force_leave)
    block = in_turn(Node.block)


KEYS = 256
"""Keys whose owners are looked up in one turn: it takes a millisecond."""


@in_turn
def broadcast_at_once(node: Node, topic: str, payload: Any) -> bool:
    """Send an event in the turn of any thread; False while there is no room. So a thread that sends
    many need not wait for the node's thread each time.
    """
    runtime = runtime_of(node)
    sent = runtime.messaging.broadcast_at_once(topic, payload, runtime.now())
    if sent:
        runtime.mark_changed()
    return sent


def listen(host: Host, topic: str, hear: Callable[[Broadcast], None]) -> Listener:
    """Call a function in the node's thread with each event of a topic, and each loss, for as long
    as the result is kept. It returns at once, raises nothing, and may `say`.
    """
    listener = Listener(topic, hear)
    runtime = runtime_of(host)
    with runtime.lock.held():
        runtime.active_peer()
        runtime.messaging.readers.add(listener)
    return listener


def say(host: Host, topic: str, payload: Any) -> None:
    """Send an event from within the function of a listener, as soon as there is room."""
    with suppress(NodeClosed):
        if not broadcast_at_once(host, topic, payload):
            runtime_of(host).messaging.broadcast_soon(topic, payload)


class ReadsChanges:
    """What the iterators over changes share."""

    _door: SharedNodeLock
    _reader: Reader[Any]

    @property
    def position(self) -> str:
        """Where this reader is: `watch(since=…)` goes on there."""
        assert isinstance(self._reader, Watcher)
        with self._door.held():
            return self._reader.position

    @property
    def caught_up(self) -> bool:
        """Whether everything was told: then what was read so far is a state of the member."""
        assert isinstance(self._reader, Watcher)
        with self._door.held():
            return self._reader.caught_up


class ReadsAnswers:
    """What the iterators over answers share."""

    _reader: Reader[Any]

    @property
    def silent(self) -> tuple[str, ...]:
        """The members that did not answer; known when the iteration has ended."""
        assert isinstance(self._reader, Answers)
        return self._reader.silent
