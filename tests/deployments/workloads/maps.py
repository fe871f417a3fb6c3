"""A replicated map and a register, in which the last write wins."""

from collections import defaultdict

from trio import current_time

from coterie.node import NodeError
from tests.deployments.allowances import SEED_WAIT_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write, allowed_values, context_of
from tests.deployments.thresholds import HORIZON_EVENTS
from tests.deployments.workloads.base import HOT_KEYS, Workload

REGISTER = "register"
"""The key that stands for the register."""

READY_TIMEOUT_SECONDS = 10.0
"""The default of the setting `ready_timeout`."""


class Maps(Workload):
    """Puts, overwrites and deletes entries, with and without a TTL."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._writes: dict[str, list[Write]] = defaultdict(list)

    def fill(self, process: Process) -> None:
        for key, value in self._initial_entries().items():
            self.write(process, key, value)

    async def request(self, process: Process) -> None:
        self._check(process, self._sample(self._writes, 20))
        if self._random.random() < 0.15:
            # Other members then have writes that one member lacks until its next pull.
            self._lose_datagrams(process)
        for _ in range(self._random.choice([1, 1, 2])):
            self.write(process, *self._draw_map_write())
        if self._random.random() < 0.3:
            self.write(process, REGISTER, self._unique("value"))

    def overwrite(self, process: Process) -> None:
        """Overwrite a few keys so often that they are pulled in compacted form, and delete one."""
        for _ in range(50 if self._setup.is_small else 700):
            key = f"burst {self._random.randrange(HOT_KEYS)}"
            self.write(process, key, self._unique("value"))
        self.write(process, key, None)

    def flood(self, process: Process) -> None:
        """Make so many updates without garbage that the log is evicted."""
        self._timeline.log(f"flood at {process}")
        self._ledger.write(process, _flood, self._setup.uses_counters)

    def write_short_lived(self, process: Process, ttl: float) -> None:
        self.write(process, self._unique("expiring"), self._unique("value"), ttl)

    def write_before_exit(self, process: Process) -> None:
        """Make some last writes. The largest burst does not fit in a push."""
        for _ in range(self._random.choice([0, 1, 1, 1, 10])):
            self.write(process, f"last {self._random.randrange(20)}", self._unique("value", 3000))

    def write(self, process: Process, key: str, value, ttl: float | None = None) -> None:
        write = self._ledger.write(process, _put, key, value, ttl, ttl=ttl)
        if value is None and self._timeline.has_split_since(write.began):
            seen, is_stranded = context_of(process), self._timeline.is_stranded
            write.may_lose_to = [
                put
                for put in self._writes[key]
                if not put.is_in(seen)
                and any(is_stranded(each, write.began) for each in (process, put.writer))
            ]
        if write.dots:
            self._writes[key].append(write)

    def check_start(self, process: Process, due: list[Write]) -> None:
        """Check that a node that has just started does not take `due` data for absent."""
        if not any(write in due for write in self._writes.get("old 0", ())):
            return
        has_given_up = current_time() - process.spawned_at > SEED_WAIT_SECONDS
        has_given_up &= not self._timeline.must_find_cluster(process)
        if has_given_up and self._timeline.has_fault_since(process.spawned_at):
            return
        try:
            found = process.node.map("plain").setdefault("old 0", "default")
        except NodeError as error:
            if current_time() - process.spawned_at < READY_TIMEOUT_SECONDS:
                self._timeline.on_failed_call(process, process.spawned_at, error)
        else:
            if found == "default":
                self._fail(f"{process} has started without the data, and `setdefault` replaced it")

    async def check_all(self, process: Process) -> None:
        # In a real process, an entry can expire between two reads.
        if self._timeline.fleet.is_simulated:
            self._check_listing(process)
        self._check(process, [*self._writes])

    def _check_listing(self, process: Process) -> None:
        """Check that the length and the keys of the map agree with the reads of single keys."""
        table = process.node.map("plain")
        length = len(table)
        listed = set(table)
        present = {key for key in listed.union(self._writes) if key in table}
        if listed != present or length != len(present):
            self._fail(
                f"{process} has {len(present)} keys, but counts {length} and lists {len(listed)}"
            )

    def _check(self, process: Process, keys: list[str]) -> None:
        is_known, began = self._ledger.knowledge_of(process), current_time()
        self._timeline.counts["checked reads"] += len(keys)
        for key, found in zip(keys, process.call(_get_many, keys), strict=True):
            if found not in allowed_values(self._writes[key], is_known, began):
                self._fail(f"{key!r} is {found!r:.20} at {process}, after {self._writes[key][-3:]}")


def _put(node, key: str, value, ttl: float | None):
    if key == REGISTER:
        node.register(REGISTER).set(value)
    elif value is None:
        node.map("plain").pop(key, None)
    else:
        node.map("plain").put(key, value, ttl=ttl)
    return value


def _flood(node, uses_counters: bool) -> str:
    table = node.map("flood")
    for number in range(2 * HORIZON_EVENTS):
        table[str(number % HOT_KEYS)] = number
        if uses_counters:
            node.counter("flood total").increment()
        else:
            node.register("flood register").set(number)
    return "flood"


def _get_many(node, keys: list[str]) -> list:
    table = node.map("plain")
    return [node.register(key).value if key == REGISTER else table.get(key) for key in keys]
