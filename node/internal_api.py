"""What an agent and other code of this package use of a `Node`, beside the calls for programs. No
other folder reads its private members; `tests/test_architecture.py` fails the build if one does.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, BinaryIO

import trio

from coterie.gossip import Member, Peer
from coterie.node.config import checked_tags
from coterie.node.coordination.handles import runtime_of
from coterie.node.key_derivation import cluster_key
from coterie.node.node import Node
from coterie.node.runtime import AnyReader
from coterie.node.storage.backup import Restored
from coterie.node.storage.capacity import limits_of
from coterie.node.storage.disk import Disk


def peer(node: Node) -> Peer:
    """The protocol of this member, to be read; `NodeClosed` when the node was never started."""
    return runtime_of(node).started_peer()


def active_peer(node: Node) -> Peer:
    """The same, to be changed as well; `NodeClosed` also when the node has left."""
    return runtime_of(node).active_peer()


def looking(node: Node) -> AbstractContextManager[None]:
    """For calls in the node's thread that do not wait: the node sees at the end what they changed,
    and need not be woken as by a signal handler.
    """
    return runtime_of(node).lock.coalesce_wakeups()


async def news(node: Node, timeout: float) -> None:
    """Return when datagrams were taken in, or after so many seconds."""
    await runtime_of(node).driver.wait_for_datagrams(timeout)


def until_left(node: Node, reader: AnyReader) -> AnyReader:
    """The reader, which ends when the node leaves."""
    return runtime_of(node).subscribe(reader)


def change_settings(node: Node, settings: Mapping[str, Any]) -> None:
    """Use these settings of those that can change while a node runs. Tags that were set meanwhile
    stay. `ConfigError`, and nothing changes, when there are too many then.
    """
    runtime = runtime_of(node)
    store = runtime.active_peer().store
    if "tags" in settings:
        former, new = node.config.tags.items(), settings["tags"].items()
        runtime.set_tags(
            checked_tags(dict(node.tags.items() - (former - new)) | dict(new - former))
        )
    node.config = replace(node.config, **settings)
    store.limits = limits_of(node.config, store, runtime.disk, lambda: peer(node).shards.size)
    if {"services", "checks"} & settings.keys():
        node.services.follow_settings(node.config.services, node.config.checks)


def change_next_secret(node: Node, secret: bytes) -> str:
    """The settings have another secret, for the next start. Returns what is wrong with it."""
    keys = runtime_of(node).active_peer().keys
    new = keys.secret = cluster_key(secret, node.config.cluster)
    if new in keys.ring.secrets:
        return ""
    if keys.was_removed(new):
        return "it was removed from this cluster; try: one that is valid"
    return (
        "this cluster does not know it, so after a restart, this node would be in another one;"
        " first coterie keys add FILE"
    )


def common_ports(node: Node) -> tuple[int, ...]:
    """Where other machines call this node's application; none if they do not."""
    return runtime_of(node).well_known_ports or ()


# Members.


def unheard(node: Node) -> str:
    """Why this member may not know yet what the others offer; empty when it knows. After a restart
    it does not until one of those has returned that did not leave.
    """
    readiness, peer = node.readiness, runtime_of(node).started_peer()
    if not readiness.ready:
        return readiness.reason
    absent = () if peer.running() else peer.absent()
    return f"{absent[0].name} has not answered since this member restarted" if absent else ""


async def silent(node: Node, addresses: Sequence[str], timeout: float) -> list[str]:
    """Those of the addresses that it was told to join at which no member has answered within so
    many seconds.
    """
    behind = {text: (await runtime_of(node).seeds.resolve([text]))[0] for text in addresses}
    called = [address for found in behind.values() for address in found]
    silent = {*await runtime_of(node).unresponsive(called, timeout)}
    return [text for text, found in behind.items() if silent.issuperset(found)]


def members(node: Node) -> list[Member]:
    """All members, by name: also those that have not returned since this one restarted, as
    failed.
    """
    return sorted([*node.members(), *peer(node).absent()], key=lambda each: each.name)


def leader(node: Node, name: str) -> tuple[Member, str] | None:
    """The member that leads under this name, and its term."""
    found = runtime_of(node).active_peer().elections.leader(name)
    member = None if found is None else peer(node).member(found[0])
    return None if found is None or member is None else (member, str(found[1]))


def topics(node: Node) -> tuple[set[str], set[str]]:
    """The topics of the latest broadcasts, and of queries."""
    return runtime_of(node).messaging.topics()


# Data.


async def sort(node: Node) -> None:
    """Sort new keys, of which there may be a million, before names are looked up. Other tasks run
    in between.
    """
    while peer(node).store.order.advance():
        await trio.lowlevel.checkpoint()


async def digest(node: Node) -> str:
    """`Node.digest`, while other tasks run."""
    while peer(node).store.hashes.advance():
        await trio.lowlevel.checkpoint()
    return node.digest()


def drop_some(node: Node, name: str) -> bool:
    """Remove a part of a large value, if it is one; whether it was."""
    return runtime_of(node).drop_slice(name)


def disk(node: Node) -> Disk | None:
    """The disk, if there is a data directory."""
    return runtime_of(node).disk


def usage(node: Node) -> dict[str, int | None]:
    """The bytes that the data takes, and their limits; None where there is none."""
    config, used = node.config, runtime_of(node).disk
    return {
        "memory": peer(node).store.hashes.measure(),
        "memory_limit": config.memory_limit if isinstance(config.memory_limit, int) else None,
        "disk": None if used is None else used.used,
        "disk_limit": config.disk_limit if isinstance(config.disk_limit, int) else None,
    }


def records(node: Node) -> Mapping[bytes, bytes]:
    """The records beside the data that were on the disk when the node started."""
    return peer(node)._persistence._recovered


def save(node: Node, key: bytes, record: bytes | None) -> None:
    """Keep such a record, or delete it, in one transaction with the writes of the same step."""
    peer(node).keep(key, record)


def backup(node: Node) -> AsyncGenerator[bytes, None]:
    """The contents of a backup, block by block."""
    return runtime_of(node).backup_contents()


async def restore(node: Node, file: BinaryIO, *, undelete: bool, take_rights: bool) -> Restored:
    """`Node.restore` from a file of anybody: what would be unpickled is left out, unless a member
    with the secret of this cluster made the file.
    """
    return await runtime_of(node).restore(file, undelete, take_rights, is_trusted=False)


def on_erase(node: Node, erase: Callable[..., Awaitable[None]]) -> None:
    """Call this function for what `Node.erase` erases, to do so with what is kept beside the node.
    Its arguments are the name, the key, and by name `prefix` and `names`.
    """
    runtime_of(node).on_erase = erase
