"""An in-memory disk whose contents can be read as of any transaction."""

from coterie.crdt import Store
from tests.crdt.cluster import new_store


class Disk:
    """A list of committed transactions."""

    def __init__(self) -> None:
        self.transactions: list[list[tuple[bytes, bytes | None]]] = []

    def save(self, store: Store) -> None:
        if records := store.take_records():
            self.transactions.append(records)

    def read(self, transactions: int) -> dict[bytes, bytes]:
        """Return the records that a crash after the first `transactions` commits would leave."""
        records: dict[bytes, bytes] = {}
        for transaction in self.transactions[:transactions]:
            for key, value in transaction:
                if value is None:
                    records.pop(key, None)
                else:
                    records[key] = value
        return records


def load_store(records: dict[bytes, bytes], name: str) -> Store:
    store = new_store(name)
    store.load(records)
    store.check()
    return store
