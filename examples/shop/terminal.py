"""A shop terminal that sells online and offline, and the office that supplies it.

Run its tests with: pytest examples/shop
"""

from datetime import UTC, date, datetime
from typing import Any
from uuid import uuid4

from coterie.node import Node


class Office:
    """Supplies the terminals, on a node with `data_dir` but without `keep_rights`."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.prices = node.map("prices")

    async def supply(self, terminal: str, product: str, count: int) -> None:
        """Add a delivery for `terminal`, which may be switched off."""
        stock = self.node.bounded(f"stock/{product}")
        with self.node.batch():
            stock.increment(count)
            stock.transfer(count, terminal)
        await self.node.sync()

    def stock(self, product: str) -> dict[str, int]:
        """Return how many items each terminal has, as far as the office knows."""
        return self.node.bounded(f"stock/{product}").shares()


class Terminal:
    """Prices, stock and a log of sales, on a node with `data_dir` and `keep_rights`."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.prices = node.map("prices")
        self.sales = node.map("sales")

    def receive(self, product: str, count: int) -> None:
        """Add a delivery that has come directly to this terminal."""
        self.node.bounded(f"stock/{product}").increment(count)

    async def sell(self, product: str, at: datetime) -> None:
        """Sell one item, and return once the sale is on this terminal's disk.

        Raises:
            KeyError: The product has no price.
            InsufficientRights: This terminal has none in stock.
        """
        sale = {"product": product, "price": self.prices[product], "terminal": self.node.name}
        with self.node.batch():
            self.node.bounded(f"stock/{product}").decrement()
            # The time orders the log, and the suffix keeps simultaneous sales apart.
            self.sales[f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f} {uuid4()}"] = sale
        await self.node.sync()

    def sales_on(self, day: date) -> list[Any]:
        """Return the known sales of all terminals on a day in UTC, oldest first."""
        return [sale for _, sale in self.sales.prefix(day.isoformat())]
