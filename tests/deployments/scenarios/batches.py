"""A member misses part of a stream of overlapping batches, and catches up while it continues."""

from contextlib import nullcontext, suppress
from dataclasses import replace
from random import Random

import trio

from coterie.node import NodeClosed
from tests.deployments.fleet import Process
from tests.deployments.ledger import context_of
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup

NAME = "accounts"

ACCOUNTS = 24

MAX_BATCHES_PER_RANGE_SYNC = 3
"""Each batch can restart a range sync, which gives up on atomicity at the fifth attempt (P11)."""


class BatchStream(Scenario):
    """Moves amounts between accounts, whose sum must be 0 after every change on every member."""

    VARIANTS = ("lost datagrams", "outages", "evicted log", "relay", "restarts", "broken link")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(setup, uses_shards=False, loss=random.choice([0, 0.01, 0.05]))
        return make_durable(setup) if variant == "restarts" else setup

    @staticmethod
    def draw_thresholds(_variant: str, random: Random) -> dict[str, int]:
        # With these values, a range sync needs several requests for the accounts.
        return {
            "gossip.replication.range_sync_client.MAX_KEYS_WITHOUT_RANGE_HASHES": 1,
            "gossip.replication.range_sync_client.KEYS_PER_RANGE": random.choice([2, 4]),
            "gossip.replication.range_sync_client.MAX_REQUEST_LEAVES": random.choice([4, 8]),
            "gossip.replication.range_sync_server.MAX_RESPONSE_KEYS": 8,
        }

    async def _play(self, variant: str) -> None:
        writer, *readers = self._shuffled_members()
        async with trio.open_nursery() as nursery:
            for reader in readers:
                nursery.start_soon(self._watch, reader)
            for _ in range(2):
                reader = self._random.choice([p for p in self._fleet.running if p is not writer])
                await self._stream(writer)
                if variant == "restarts":
                    await self._stream_during_restart(writer, reader)
                    nursery.start_soon(self._watch, self._fleet.on(reader.host)[0])
                elif variant == "relay":
                    await self._relay(writer, *self._random.sample(readers, 2))
                elif variant != "lost datagrams":
                    await self._stream_during_cut(writer, reader, variant)
                await self._stream(writer)
                await self._clients.sync(writer, "all")
                await trio.sleep(self._random.choice([0, 2]))
            await self._recovery.recover()
            nursery.cancel_scope.cancel()

    async def _stream_during_restart(self, writer: Process, reader: Process) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stream, writer)
            await self._restart([reader], self._draw_delay(0.3), kill=self._random.random() < 0.5)

    async def _stream_during_cut(self, writer: Process, reader: Process, variant: str) -> None:
        others = set(self._fleet.hosts()) - {reader.host}
        with self._timeline.fault(f"{variant} of {reader}", is_split=True):
            heal = self._fleet.cut(
                {reader.host}, {writer.host} if variant == "broken link" else others
            )
            await self._stream(writer)
            if variant == "evicted log":
                self._clients.maps.flood(writer)
            await trio.sleep(self._random.choice([0, 1.5, 1.5, 8]))
            heal()
            await self._write_while_catching_up(writer, reader)

    async def _relay(self, writer: Process, relay: Process, reader: Process) -> None:
        """Let `reader` learn of batches from a member that has received them in bulk."""
        with self._outage(reader.host):
            await self._stream_during_cut(writer, relay, "evicted log")
        await self._write_while_catching_up(relay, reader)
        await self._recovery.recover()

    async def _write_while_catching_up(self, writer: Process, reader: Process) -> None:
        """Rewrite single accounts, and write batches in the middle of a range sync."""
        ledger = self._clients.ledger
        missed = context_of(writer)
        batches_left = MAX_BATCHES_PER_RANGE_SYNC
        with trio.move_on_after(3):
            while not context_of(reader).covers(missed):
                keys = self._random.sample(range(ACCOUNTS), ACCOUNTS)
                is_syncing = reader.runtime.peer.is_range_syncing
                if is_syncing and batches_left and self._random.random() < 0.3:
                    batches_left -= 1
                    ledger.write(writer, _transfer, keys, self._random.randrange(10**6), "")
                elif self._random.random() < 0.1:
                    ledger.write(writer, _transfer, keys[:1], 0, "")
                await trio.sleep(0.002)
        written = context_of(writer)
        await self._timeline.wait_until(
            lambda: context_of(reader).covers(written), "the batches arrive"
        )

    async def _stream(self, writer: Process) -> None:
        random = self._random
        padding = "." * random.choice([0, 500, 1500])
        for _ in range(12):
            if random.random() < 0.2:
                self._fleet.lose_datagrams(writer.host, random.choice(self._fleet.hosts()))
            for _ in range(random.choice([1, 1, 5])):
                keys = random.sample(range(ACCOUNTS), random.choice([1, 1, 2, 2, 6]))
                self._clients.ledger.write(
                    writer, _transfer, keys, random.randrange(10**6), padding
                )
            await trio.sleep(self._draw_delay(0.1))

    async def _watch(self, reader: Process) -> None:
        """Check the sum after each merge."""
        node = reader.node
        with suppress(NodeClosed):
            async for _ in node.watch(NAME, exact=True):
                if reader.node is None:
                    return
                self._timeline.counts["checked reads"] += 1
                if total := sum(balance for balance, _ in node.map(NAME).values()):
                    self._timeline.fail(f"{reader} shows part of a batch: the sum is {total}")


def _transfer(node, keys: list[int], amount: int, padding: str) -> str:
    """Pay `amount` from the first account to each of the others.

    A single account is written again outside a batch, which reveals the effect of earlier batches.
    """
    table = node.map(NAME)
    changes = [-amount * (len(keys) - 1)] + [amount] * (len(keys) - 1)
    with node.batch() if len(keys) > 1 else nullcontext():
        for key, change in zip(map(str, keys), changes, strict=True):
            table[key] = [table.get(key, [0])[0] + change, padding]
    return "transfer"
