"""Records an application's reads, removals, broadcasts and timeouts in the history of a run.

Values have slots, and applications may check their exact types, so a single value cannot be given
a wrapper. The methods of the classes are therefore replaced, but only until the run ends.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any

import trio

from coterie import crdt, gossip
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import DELETED
from coterie.crdt.store.guarded import locked_subclass
from coterie.gossip.sharding.names import map_prefix
from coterie.node import BlockingNode, Node
from coterie.node.coordination.leadership import Candidate
from coterie.node.coordination.presence import Presence
from coterie.node.coordination.sharded import ShardedMap, ShardedValues
from coterie.node.data.typed_values import TypedMap, TypedRegister
from coterie.node.internal_api import election_of, location_of, store_behind
from coterie.node.messaging import Messaging
from coterie.sim.app.history import History
from coterie.sim.app.retention import remember
from coterie.sim.app.wording import abbreviate, label
from coterie.sim.app.writes import Place, names_of

Method = Callable[..., Any]

READS: dict[type, str] = {
    crdt.LWWMap: "__iter__ __len__ range walk prefix oldest value",
    crdt.ORMap: "__iter__ __len__ value",
    crdt.ORSet: "__iter__ __len__ walk pop value",
    crdt.BoundedCounter: "value rights",
    crdt.PNCounter: "value",
    crdt.GCounter: "value",
    crdt.EWFlag: "value",
    crdt.LWWRegister: "value",
    crdt.MVRegister: "value",
    Presence: "__iter__ __len__ by_member watch",
    ShardedValues: "_load_all",
}
"""The methods through which all reads of a whole value pass."""

KEY_READS: dict[type, str] = {
    crdt.LWWMap: "__getitem__ __contains__ pop setdefault ends_at",
    crdt.ORMap: "__getitem__ __contains__",
    crdt.ORSet: "__contains__",
    Presence: "__contains__ data",
    ShardedMap: "_get_local",
    ShardedValues: "_load",
    Node: "leader broadcasts ttl watch",
}
"""The methods that read the key, element or name in their first argument."""

WAITS: dict[type, str] = {
    Node: "sync wait_ready erase backup",
    ShardedMap: "_write fetch read_page",
    Candidate: "elected",
}


@contextmanager
def recording_calls(history: History) -> Iterator[None]:
    """Record the calls to the nodes of `history` during the block."""
    # The subclasses of a `BlockingNode` are cached, so they must not capture the wrappers.
    locked: dict[type, Any] = {kind: locked_subclass(kind) for kind in TYPES.values()}
    observers: list[tuple[dict[type, str], Method]] = [
        (READS, partial(_on_read, 0)),
        (KEY_READS, partial(_on_read, 1)),
        (WAITS, _on_wait),
        ({TypedMap: "_dump", TypedRegister: "set"}, _on_typed_write),
        ({ShardedMap: "_peek"}, _on_typed_shard_write),
        ({Node: "sync"}, _on_sync),
        ({BlockingNode: "sync"}, _on_blocking_sync),
        ({crdt.PNCounter: "reset", crdt.ORMap: "delete"}, _on_removal),
        ({Messaging: "on_effect"}, partial(_on_message, {})),
    ]

    def wrap(owner: type, name: str, observer: Method) -> None:
        original = vars(owner)[name]
        restore.callback(setattr, owner, name, original)
        setattr(owner, name, _wrap(original, partial(observer, history)))

    with ExitStack() as restore:
        for table, observer in observers:
            for owner, names in table.items():
                for name in names.split():
                    wrap(owner, name, observer)
                    # A thread-safe view overrides the method in its own class or in a mixin.
                    for base in locked.get(owner, owner).__mro__:
                        if base not in owner.__mro__ and name in vars(base):
                            wrap(base, name, observer)
        yield


def _wrap(method: Any, observer: Method) -> Any:
    if isinstance(method, property):
        return property(_wrap(method.fget, observer))

    def call(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return observer(method, *args, **kwargs)

    async def wait(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return await observer(method, *args, **kwargs)

    return wraps(method)(wait if iscoroutinefunction(method) else call)


def _on_read(
    key_count: int, history: History, read: Method, value: Any, /, *args: Any, **kwargs: Any
) -> Any:
    __tracebackhide__ = True
    path = (*args, *kwargs.values())[:key_count]
    process = None
    if isinstance(value, crdt.ORSet | Presence):
        path = tuple(map(repr, path))
    if isinstance(value, Presence):
        path = (value.topic, *path)
    elif isinstance(value, ShardedValues):
        path = (value.name, *path)
    elif not isinstance(value, Node):
        store, prefix = location_of(value)
        process = history.process_of(store)
        path = names_of(prefix) + path if process else ()
    if path and all(isinstance(part, str | bytes) for part in path):
        history.on_read(path, process)
    return read(value, *args, **kwargs)


def _on_typed_write(history: History, write: Method, /, *args: Any, **kwargs: Any) -> Any:
    """Ignore that a typed write reads the entry, because the application never sees the result."""
    __tracebackhide__ = True
    history.ignores_reads = True
    try:
        return write(*args, **kwargs)
    finally:
        history.ignores_reads = False


async def _on_typed_shard_write(
    history: History, read: Method, entries: ShardedMap, key: str | bytes, timeout: Any
) -> Any:
    """Ignore that a typed write reads a sharded entry, and keep what the application has read."""
    __tracebackhide__ = True
    process = history.process_of(store_behind(entries))
    stamps = process.read_stamps if process else {}
    stamp = stamps.get(full_key := map_prefix(entries.name) + encode_key(key))
    try:
        return await read(entries, key, timeout)
    finally:
        stamps.pop(full_key, None)
        if stamp is not None:
            stamps[full_key] = stamp


def _on_removal(history: History, remove: Method, value: Any, /, *args: Any, **kwargs: Any) -> Any:
    __tracebackhide__ = True
    store, prefix = location_of(value)
    if (process := history.process_of(store)) is None:
        return remove(value, *args, **kwargs)
    with process.removing(Place(value.NAME, (*names_of(prefix), *args, *kwargs.values()))):
        return remove(value, *args, **kwargs)


async def _on_wait(history: History, wait: Method, owner: Any, /, *args: Any, **kwargs: Any) -> Any:
    __tracebackhide__ = True
    try:
        return await wait(owner, *args, **kwargs)
    except (TimeoutError, trio.Cancelled) as error:
        if (process := history.process_of(store_behind(owner))) is not None:
            place, call = _describe_call(owner, wait.__name__, args, kwargs)
            if isinstance(error, TimeoutError):
                history.add_note(process, place, f"times out in {call}")
            else:
                # This is how the application's own timeout ends a call.
                history.add_note(process, place._replace(kind="cancel"), f"cancels {call}")
        raise


@contextmanager
def _awaiting_writes(history: History, node: Node | BlockingNode) -> Iterator[None]:
    """Record that the block waits for the earlier writes, if the process ends in the block."""
    began = next(history.order)
    try:
        yield
    finally:
        store = store_behind(node)
        if store is not None and (ended := history.exits.get(store.replica)):
            ended.awaited_order = max(ended.awaited_order, began)


async def _on_sync(history: History, sync: Method, node: Node, /, *args: Any, **kwargs: Any) -> Any:
    __tracebackhide__ = True
    with _awaiting_writes(history, node):
        return await sync(node, *args, **kwargs)


def _on_blocking_sync(
    history: History, sync: Method, node: BlockingNode, /, *args: Any, **kwargs: Any
) -> Any:
    # A crash can come before the node's task has begun the call.
    __tracebackhide__ = True
    with _awaiting_writes(history, node):
        return sync(node, *args, **kwargs)


def _describe_call(
    owner: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Place, str]:
    if isinstance(owner, Candidate):
        election = election_of(owner)
        return Place("call", (election,)), f"its wait for the leadership {election!r}"
    if isinstance(owner, Node):
        options = ", ".join(f"{key}={abbreviate(value)}" for key, value in kwargs.items())
        return Place("call", (name,)), f"{name}({options})"
    place = Place("call", (owner.name,))
    if name != "_write":
        return place, f"a read of {label(place)}"
    key, value, *_ = args
    place = place._replace(key=key)
    if value is DELETED:
        return place, f"the delete of {label(place)}"
    return place, f"the put of {label(place)} = {abbreviate(value)}"


def _on_message(
    sent_at: dict[object, float],
    history: History,
    deliver: Method,
    messaging: Messaging,
    event: object,
    peer: gossip.Peer,
) -> None:
    deliver(messaging, event, peer)
    if (process := history.process_of(peer.store)) is None:
        return
    if isinstance(event, gossip.UserEvent):
        identity = event.origin, event.boot, event.sequence
        subject = f"{abbreviate(event.payload)} on {abbreviate(event.topic)}"
        text = f"receives {subject} from {event.origin}"
        if event.origin == peer.name:
            remember(sent_at, identity, trio.current_time())
            text = f"broadcasts {subject}"
        elif identity in sent_at:
            text += f", sent at {sent_at[identity]:.3f} s"
        history.add_note(process, Place("broadcast", (event.topic,)), text)
    elif isinstance(event, gossip.UserEventsLost):
        text = f"has missed up to {event.missed} broadcasts from {event.origin}"
        history.add_note(process, Place("gap", ("",)), text)
    elif isinstance(event, gossip.QueryDone) and event.silent:
        text = f"ends a query without a response from {' '.join(event.silent)}"
        history.add_note(process, Place("call", ("query",)), text)
