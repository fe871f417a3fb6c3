"""Local caches of a source that every process can change."""

from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.workloads.base import Workload


class Caches(Workload):
    """Caches the number of invalidations of each key, which shows what a stale value has missed."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._invalidations: dict[str, list[Write]] = {key: [] for key in "abc"}

    async def request(self, process: Process) -> None:
        await self.check_all(process)
        key = self._random.choice([*self._invalidations])
        self._invalidations[key].append(self._ledger.write(process, _invalidate, key))

    async def check_all(self, process: Process) -> None:
        is_known = self._ledger.knowledge_of(process)
        for key, writes in self._invalidations.items():
            version = process.call(_read_through, key, len(writes))
            if missed := [*filter(is_known, writes[version:])]:
                self._fail(f"the cache of {process} has kept {key!r} despite {missed[0]}")


def _invalidate(node, key: str) -> str:
    node.cache("prices").invalidate(key)
    return "invalidate"


def _read_through(node, key: str, current: int) -> int:
    cache = node.cache("prices")
    if (version := cache.get(key)) is None:
        cache.put(key, version := current)
    return version
