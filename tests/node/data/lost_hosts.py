"""A simulated cluster that loses hosts so often that some member is always absent."""

from dataclasses import replace

import trio

from coterie.sim.app import SimulatedCluster

HORIZON = 60
"""Virtual seconds that stand for the default horizon of one day."""

TURN = HORIZON * 2 / 3
"""The time between two lost hosts."""


class LosingCluster(SimulatedCluster):
    """Replaces the host of its last member once in each turn."""

    def __init__(self, nodes, **settings):
        super().__init__(nodes, horizon=HORIZON, **settings)
        self.overrides = {}
        """For some hosts, the settings that differ from the next start on."""

    async def __aenter__(self):
        await super().__aenter__()
        await self.settle()
        return self

    async def _run_node(self, host, config, task_status):
        config = replace(config, **self.overrides.get(host.name, {}))
        await super()._run_node(host, config, task_status)

    def _boot_system(self, config):
        # The base class finds the host by the member's name.
        (host,) = [each for each in self._hosts.values() if str(each.address) == config.bind]
        return host.boot(config)

    async def settle(self):
        """Wait until the running members are ready, and have the same data."""
        nodes = [self[name] for name in self.running]
        for node in nodes:
            await node.wait_ready(timeout=HORIZON)
        await self.until(lambda: len({node.digest() for node in nodes}) == 1, HORIZON)

    async def replace_host(self):
        """Kill the last member, and start it again with an empty disk."""
        self.crash(self.names[-1])
        await trio.sleep(2)
        await self.restart(self.names[-1], lose_disk=True)

    async def take_turns(self, count, work=None):
        """Replace `count` hosts. After each replacement, await `work(turn)`."""
        for turn in range(count):
            ends_at = trio.current_time() + TURN
            await self.replace_host()
            if work is not None:
                await work(turn)
            # A member looks for stable updates only after a write.
            while trio.current_time() < ends_at:
                self["n0"].counter("ticks").increment()
                await trio.sleep(4)

    def store(self, name="n0"):
        return self[name]._runtime.peer.store

    def stability(self, name="n0"):
        return self[name]._runtime.peer.components.replication.stability

    def stored_bytes(self, name="n0"):
        databases = self._host(name).files.values()
        return sum(len(key) + len(value) for each in databases for key, value in each.items())
