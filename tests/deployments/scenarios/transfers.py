"""A fault strikes when a new member has received only a part of its shards.

All sizes are about a thousandth of the real sizes. Some shards have two values that each fit in an
RPC, but that do not fit together.
"""

from collections.abc import Iterator
from itertools import count
from random import Random

from coterie.gossip.sharding.shard_numbers import has_shard
from coterie.gossip.wire.messages import KINDS
from coterie.gossip.wire.user_messages import RpcRequest, RpcResponse, _blob_up_to
from tests.deployments.fleet import Process
from tests.deployments.moments import record_calls, wait_for_moment
from tests.deployments.promises import locate
from tests.deployments.scenarios.bulk import BulkScenario, call_concurrently, list_variants
from tests.deployments.workloads.shards import NAME

KEYS = 160

LARGE_SHARDS = 3

LARGE_VALUE_BYTES = (2500, 16_000)

MAX_RPC_BODY_BYTES = 17_000
"""Stands for the size limit of a frame, which every sender must respect."""


class InterruptedTransfer(BulkScenario):
    """Strikes the new member, or the member from which it has just received a shard."""

    VARIANTS = list_variants(["shard source", "shard receiver"])

    @staticmethod
    def draw_thresholds(variant: str, random: Random) -> dict[str, object]:
        return BulkScenario.draw_thresholds(variant, random) | {
            "crdt.types.shard.MAX_SHARD_TRANSFER_BYTES": 4000,
            "gossip.sharding.transfers.MAX_TRANSFER_BYTES": 100,
            "gossip.sharding.reads.MAX_RESPONSE_BYTES": 1000,
            "gossip.wire.messages.KINDS": _limit_rpc_bodies(),
        }

    async def _interrupt_work(self, target: str, fault: str) -> None:
        writer = self._shuffled_members()[0]
        entries = {f"bulk {number}": f"value {number}" for number in range(KEYS)}
        for key, value in self._draw_large_entries():
            await self._clients.shards.write(writer, key, value)
        writes = [(writer, key, value) for key, value in entries.items()]
        await call_concurrently(self._clients.shards.write, writes)
        await self._recovery.wait_for_replication()

        receiver = self._orchestrator.spawn(self._fleet.new_host(), 0)
        with record_calls("gossip.sharding.transfers.Transfers._merge") as merges:
            await wait_for_moment(self._timeline, lambda: _count_stored(receiver), "the join")
            components = receiver.runtime.peer.components
            assigned = components.placement.assigned_shards(receiver.name)
            total = sum(has_shard(assigned, locate(NAME, key)[0]) for key in entries)
            await self._wait_until_inside("the transfer", lambda: _count_stored(receiver), total)
        own_transfers = components.rebalancer._transfers
        senders = [sender for transfers, sender, _ in merges if transfers is own_transfers]
        victim = self._find_member(senders[-1]) if target == "shard source" else receiver
        await self._strike(victim, fault)

    def _draw_large_entries(self) -> Iterator[tuple[str, bytes]]:
        keys = (f"large {number}" for number in count())
        for shard in range(LARGE_SHARDS):
            for size in LARGE_VALUE_BYTES:
                key = next(key for key in keys if locate(NAME, key)[0] == shard)
                yield key, self._random.randbytes(size)


def _count_stored(process: Process) -> int:
    """Return the number of bulk entries in the replicas of `process`."""
    if process.runtime.peer is None:
        return 0
    replicas = process.runtime.peer.components.rebalancer.replicas.by_shard.values()
    return sum(b"bulk" in key for replica in replicas for key in replica.shard.all_keys())


def _limit_rpc_bodies() -> dict:
    """Return the decoder's table of messages, with `MAX_RPC_BODY_BYTES` as the limit of an RPC."""
    kinds = dict(KINDS)
    for kind, (message, fields) in KINDS.items():
        if message in (RpcRequest, RpcResponse):
            kinds[kind] = message, (*fields[:-1], _blob_up_to(MAX_RPC_BODY_BYTES))
    return kinds
