"""Batches that need several datagrams, in a stream with later writes to the same keys."""

from collections import Counter

import trio

from tests.deployments.fleet import Process
from tests.deployments.workloads.base import Workload

KEYS = "abcdef"

PADDING = "." * 500

CHECK_DELAYS_SECONDS = (0.0005, 0.0005, 0.001, 0.003, 0.025, 0.012)
"""A partial batch may be visible only until the next datagram arrives."""


class Batches(Workload):
    """Gives each process a map, all of whose entries must always have the same version."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._versions: Counter[str] = Counter()

    async def request(self, process: Process) -> None:
        name = f"batches of {process.name} at {process.spawned_at}"
        if not self._versions[name] or self._random.random() < 0.3:
            self._lose_datagrams(process)
            await trio.sleep(0.001)
            await trio.lowlevel.checkpoint_if_cancelled()
            self._ledger.write(process, _write_all, name, self._versions[name] + 1)
            self._versions[name] += 1
            await self._watch(name)
        # A member that has missed the batch must not learn its version from this write.
        self._ledger.write(process, _write, name, self._random.choice(KEYS), self._versions[name])
        await self._watch(name)

    async def _watch(self, name: str) -> None:
        for delay in CHECK_DELAYS_SECONDS:
            await trio.sleep(delay)
            await trio.lowlevel.checkpoint_if_cancelled()
            for reader in self._timeline.fleet.running:
                self._check(reader, [name])

    async def check_all(self, process: Process) -> None:
        self._check(process, [*self._versions])

    def _check(self, process: Process, names: list[str]) -> None:
        for name in names if process.is_ready else ():
            if len({*(versions := process.call(_read, name))}) > 1:
                self._fail(f"{process} shows part of a batch in {name!r}: {versions}")


def _write(node, name: str, key: str, version: int) -> int:
    node.map(name)[key] = [version, PADDING]
    return version


def _write_all(node, name: str, version: int) -> int:
    with node.batch():
        for key in KEYS:
            _write(node, name, key, version)
    return version


def _read(node, name: str) -> list[int]:
    table = node.map(name)
    return [table.get(key, [0])[0] for key in KEYS]
