"""Responds to the queries of a member that is running `Node.erase`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from coterie.node.context import NodeContext
from coterie.node.erasure.participant import LocalErasure
from coterie.node.erasure.protocol import DIRECT_ERASURE_TOPIC, ERASURE_TOPIC, ErasureRequest
from coterie.node.erasure.sharded_pass import SHARDED_ERASURE_TOPIC, erase_local_entries
from coterie.node.erasure.target import ErasureTarget
from coterie.node.messaging import Question
from coterie.node.startup.resources import Resources


class ErasureResponder:
    """Registers a node's handlers for the erasure topics."""

    def __init__(self, node: NodeContext, resources: Resources) -> None:
        self._node = node
        self._resources = resources
        self.on_erase: Callable[..., Awaitable[None]] | None = None
        """Erases data that is stored outside the node, such as an agent's audit log."""
        node.messaging.answer(ERASURE_TOPIC, self._confirm)
        node.messaging.answer(DIRECT_ERASURE_TOPIC, self._confirm)
        node.messaging.answer(SHARDED_ERASURE_TOPIC, self._erase_sharded_entries)

    async def _confirm(self, query: Question) -> Any:
        """Wipe the removed data. Return a confirmation, or False if a file still has the data."""
        node, request = self._node, ErasureRequest(*query.payload)
        target = ErasureTarget(request.name, request.key, request.is_prefix)
        shared_dir = self._resources.shared_dir
        erasure = LocalErasure(node.active_peer(), node.apply, node.disk, shared_dir, target)
        confirmation = await erasure.run(query.asker, request.updates())
        if self.on_erase is not None:
            names = node.started_peer().names() if target.is_prefix else ()
            await self.on_erase(target.name, target.key, prefix=target.is_prefix, names=names)
        return False if confirmation is None else confirmation.to_payload(query.topic)

    async def _erase_sharded_entries(self, query: Question) -> Any:
        return await erase_local_entries(self._node.shard_calls, self._node.disk, query.payload)
