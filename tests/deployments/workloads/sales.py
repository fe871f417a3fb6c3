"""Stocks that all members sell with `spend`, and that any member may drop meanwhile."""

from contextlib import suppress
from dataclasses import dataclass, field

from trio import current_time

from coterie.crdt import InsufficientRights
from coterie.node import SyncTimeout
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.workloads.base import Workload

STOCK = 30


@dataclass
class Sale:
    name: str
    sold: int = 0
    drops: list[Write] = field(default_factory=list)


class Sales(Workload):
    """Checks that no stock is oversold, and that a dropped stock stays dropped."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._sales: list[Sale] = []

    async def request(self, process: Process) -> None:
        self._check(process, self._sales[-2:])
        if not self._sales or self._sales[-1].drops:
            self._sales.append(Sale(self._unique("sale")))
            self._ledger.write(process, _stock_up, self._sales[-1].name)
        sale = self._random.choice(self._sales[-2:])
        if self._random.random() < 0.1:
            if (drop := self._ledger.write(process, _drop, sale.name)).value:
                sale.drops.append(drop)
            return
        amount = self._random.choice([1, 1, 4])
        began = current_time()
        try:
            with suppress(InsufficientRights):
                await process.call_async(_sell, sale.name, amount)
                sale.sold += amount
                self._timeline.counts["sales"] += 1
        except SyncTimeout as error:
            self._timeline.on_failed_call(process, began, error, 2)
        if sale.sold > STOCK and not self._has_lost_sales():
            self._fail(f"{process} has sold item {sale.sold} of {STOCK} in {sale.name}")

    def _has_lost_sales(self) -> bool:
        """Return whether a sale may have been lost with its only copy (DATA-35)."""
        killed = (each for each in self._timeline.fleet.processes if each.is_killed)
        is_diskless = not self._setup.has_disks
        return bool(self._timeline.lost_disks) or any(is_diskless or p.is_observer for p in killed)

    async def check_all(self, process: Process) -> None:
        self._check(process, self._sales)

    def _check(self, process: Process, sales: list[Sale]) -> None:
        is_known = self._ledger.knowledge_of(process)
        for sale in sales:
            if any(map(is_known, sale.drops)) and (left := process.call(_read, sale.name)):
                self._fail(f"{sale.name} has {left} items at {process}, despite {sale.drops}")


def _stock_up(node, name: str) -> None:
    node.bounded(name).increment(STOCK)


def _drop(node, name: str) -> bool:
    with suppress(KeyError):
        node.drop(name)
        return True
    return False


async def _sell(node, name: str, amount: int) -> None:
    await node.spend(name, amount, timeout=1)


def _read(node, name: str) -> int:
    return node.bounded(name).value
