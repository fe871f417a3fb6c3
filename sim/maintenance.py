"""Plan steps that maintain the data of a node: erase, backup, restore, expiry and cache
invalidation. Each does what `Node` does for the same call, without the files and the waiting.
"""

from __future__ import annotations

from coterie.crdt import LWWMap
from coterie.crdt.backup import Backup, Undelete, ranges
from coterie.crdt.erasure import keys_of, mark
from coterie.crdt.keys import encode_key
from coterie.crdt.paths import section
from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.node_handle import Handle


def erase(node: Handle, name: str, key: str | None) -> bool:
    """Erase a value or one of its keys. Return False if there is nothing to erase."""
    store = node._speaking().store
    try:
        keys = keys_of(store, name, key, prefix=False)
    except ValueError:  # the value has no keys
        return False
    if not store.remove(keys):
        return False
    mark(store)
    return True


def back_up(node: Handle) -> list[bytes]:
    """Return the pieces of a backup."""
    backup = Backup(node._speaking().store)
    while backup.advance():
        pass
    return list(backup.pieces())


def restore(node: Handle, pieces: list[bytes]) -> bool:
    """Merge a backup. Return False if the node is busy with a range sync."""
    peer = node._speaking()
    state, parts = peer.whole_state(), ranges(pieces)
    if not state.begin():
        return False
    node._say("restores a backup")
    watch = node._world.watch
    watch.exemptions.restored_copy(node._world.queue.now)
    while state.join(parts):
        pass
    state.end(node._clock)
    peer.wake(node._clock)
    node._perform(peer)
    return True


def undelete(node: Handle, pieces: list[bytes]) -> bool:
    """Write again what a backup has and the node lacks. Return whether there was anything.

    A node merges a backup before it undeletes, so this does nothing if the node lacks updates.
    """
    store = node._speaking().store
    again = Undelete(store)
    for _, fragment in ranges(pieces):
        if not store.context.covers(fragment.known):
            return False
        again.take(fragment)
    while again.finish():
        pass
    return again.written > 0


def expire(node: Handle, name: str, seconds: float | None) -> bool:
    """Set or cancel the expiry of a name. Return False if the name does not exist."""
    peer = node._speaking()
    try:
        peer.expire(name, None if seconds is None else nanoseconds(seconds, "seconds"), node._clock)
    except KeyError:
        return False
    node._perform(peer)
    return True


def invalidate(node: Handle, key: str | None) -> bool:
    """Invalidate one key of a cache at all members, or the whole cache."""
    invalidations = node._speaking().invalidations("pages", lambda _: None)
    if key is None:
        invalidations.clear()
        return bool(invalidations.of_all())
    invalidations.invalidate(key.encode())
    return bool(invalidations.seen(key.encode()))


def damage(node: Handle, name: str, key: str) -> bool:
    """Lose one entry of a map from memory without a trace. Return False if there is none."""
    store = node._speaking().store
    full = section(b"", name, LWWMap) + encode_key(key)
    if not store.shown(full):
        return False
    node._say(f"loses {key} of {name} from its memory")
    node._world.watch.damaged(full, name, key)
    del store.entries[full]
    store.order.note(full)
    store.hashes.changed[full] = None
    return True
