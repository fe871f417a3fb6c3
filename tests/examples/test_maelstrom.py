"""Runs Maelstrom's workloads against the example nodes and applies its published checks.

Maelstrom itself is not run. The messages follow `doc/protocol.md`, `doc/workloads.md`
and `src/maelstrom/workload` in https://github.com/jepsen-io/maelstrom. The checks are modeled on
its `pn_counter.clj`, and on `set-full` in `checker.clj` of https://github.com/jepsen-io/jepsen.
"""

import json
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random
from subprocess import PIPE

import pytest
import trio

from tests.examples.example import EXAMPLES, WAIT_TIMEOUT_SECONDS

NODES = ["n0", "n1", "n2"]
LATENCY = 0.01
"""Maximum message latency, in seconds."""
TIMEOUT = 5
"""Client timeout in seconds. A write that timed out may have been applied, or may be later."""
OPERATIONS = 40
"""Number of sequential reads and writes per client."""
PARTITIONS = 3


@dataclass
class Operation:
    """One client request, with its start and end times."""

    began: float
    added: int | None = None
    read: int | set[int] | None = None
    ended: float | None = None
    """The time of the response, or None if the request timed out."""


def lost(history, _final):
    """Return the elements that `set-full` considers lost.

    An element is known once its write is acknowledged or a read returns it. It is lost if a read
    that starts after that point misses it, and no later read returns it.
    """
    found = []
    reads = [each for each in history if each.read is not None]
    for change in (each for each in history if each.added is not None):
        present = [read for read in reads if change.added in read.read]
        absent = [read.began for read in reads if change.added not in read.read]
        known = [each.ended for each in (change, *present) if each.ended is not None]
        if known and absent and max(absent) > max([min(known), *(read.began for read in present)]):
            found.append(change.added)
    return found


def impossible(history, final):
    """Return the final reads that differ from every possible sum.

    A possible sum includes all acknowledged writes and any subset of the unacknowledged writes.
    """
    changes = [each for each in history if each.added is not None]
    sums = {sum(each.added for each in changes if each.ended is not None)}
    for each in changes:
        if each.ended is None:
            sums |= {total + each.added for total in sums}
    return [read for read in final if read not in sums]


WORKLOADS = {
    "broadcast": ("broadcast", "message", "messages", lost),
    "g-set": ("add", "element", "value", lost),
    "g-counter": ("add", "delta", "value", impossible),
    "pn-counter": ("add", "delta", "value", impossible),
}
"""For each workload: the write request type, its field, the read response field and the check."""


class Network:
    """Runs the nodes, and carries messages between them and the clients."""

    def __init__(self, workload, random, nursery):
        self.minority = []
        """The nodes that are partitioned from the others. Clients can reach all nodes."""
        self._workload, self._random, self._nursery = workload, random, nursery
        self._inputs = {}
        self._numbers = count(1)
        self._waiting = {}

    async def start(self):
        command = [EXAMPLES / "maelstrom" / "node.py", self._workload]
        run = partial(trio.run_process, command, stdin=PIPE, stdout=PIPE)
        for name in NODES:
            process = await self._nursery.start(run)
            self._inputs[name] = process.stdin, trio.Lock()
            self._nursery.start_soon(self._listen, process.stdout)
        for name in NODES:
            assert await self.ask(name, "init", node_id=name, node_ids=NODES) == {}

    async def ask(self, node, kind, **fields):
        """Send a request, check the response type, and return the other response fields."""
        number = next(self._numbers)
        self._waiting[number], answer = trio.open_memory_channel(1)
        body = {"type": kind, "msg_id": number, **fields}
        await self._deliver({"src": "c1", "dest": node, "body": body})
        body = await answer.receive()
        assert body.pop("type") == f"{kind}_ok"
        return body

    async def _listen(self, output):
        rest = b""
        async for part in output:
            *lines, rest = (rest + part).split(b"\n")
            for line in lines:
                self._nursery.start_soon(self._deliver, json.loads(line))

    async def _deliver(self, message):
        await trio.sleep(self._random.uniform(0, LATENCY))
        source, to, body = message["src"], message["dest"], message["body"]
        if to not in NODES:
            self._waiting.pop(body.pop("in_reply_to")).send_nowait(body)
        elif source not in NODES or (source in self.minority) == (to in self.minority):
            stream, lock = self._inputs[to]
            async with lock:
                await stream.send_all(json.dumps(message).encode() + b"\n")


async def run_workload(workload, seconds):
    """Run one client per node under changing partitions, then heal and check the final reads."""
    random = Random(workload)
    history = []
    kind, field, key, check = WORKLOADS[workload]

    async def operate(node, *, changes):
        operation = Operation(trio.current_time())
        if changes:
            operation.added = len(history)
            if field == "delta":
                operation.added = random.randint(-5 if workload == "pn-counter" else 0, 4)
        history.append(operation)
        with trio.move_on_after(TIMEOUT):
            if changes:
                assert await network.ask(node, kind, **{field: operation.added}) == {}
            else:
                answer = await network.ask(node, "read")
                assert answer.keys() == {key}
                is_set = isinstance(answer[key], list)
                operation.read = set(answer[key]) if is_set else answer[key]
            operation.ended = trio.current_time()
        return operation.read

    async def client(node):
        if workload == "broadcast":
            assert await network.ask(node, "topology", topology={node: []}) == {}
        for _ in range(OPERATIONS):
            await trio.sleep(random.uniform(0, 2 * seconds / OPERATIONS))
            await operate(node, changes=random.random() < 0.5)

    async with trio.open_nursery() as nursery:
        network = Network(workload, random, nursery)
        await network.start()
        async with trio.open_nursery() as clients:
            for node in NODES:
                clients.start_soon(client, node)
            for _ in range(PARTITIONS):
                network.minority = random.sample(NODES, len(NODES) // 2)
                await trio.sleep(seconds / PARTITIONS)
        network.minority = []
        # Poll until the nodes converge. Maelstrom instead waits ten seconds and reads once.
        with trio.move_on_after(WAIT_TIMEOUT_SECONDS):
            while True:
                final = [await operate(node, changes=False) for node in NODES]
                wrong = check(history, final)
                agree = None not in final and all(read == final[0] for read in final)
                if agree and not wrong:
                    break
        nursery.cancel_scope.cancel()
    assert not wrong
    assert agree, "the nodes did not converge (the set check covers only the last read)"


@pytest.mark.parametrize("seconds", [1.5, pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.parametrize("workload", WORKLOADS)
async def test_nodes_pass_workload_checks(workload, seconds):
    await run_workload(workload, seconds)


def test_set_check_reports_known_element_that_disappears():
    answered, unanswered = Operation(1, added=7, ended=3), Operation(1, added=7)
    with_it, without = Operation(4, read={7}, ended=5), Operation(6, read=set(), ended=7)
    assert lost([answered, without], []) == lost([unanswered, with_it, without], []) == [7]
    assert lost([unanswered, without], []) == []
    assert lost([answered, Operation(2, read=set(), ended=4)], []) == []
    assert lost([answered, without, Operation(8, read={7}, ended=9)], []) == []


def test_counter_check_allows_unacknowledged_writes():
    history = [Operation(1, added=3, ended=2), Operation(1, added=-5), Operation(1, added=1)]
    assert impossible(history, [3, -2, 4, -1, 0, None]) == [0, None]
