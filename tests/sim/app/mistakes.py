"""Small applications, each with a typical mistake and its correction.

`test_shrinking.py` runs this file under pytest. The parameter `is_fixed` selects the correction.
"""

import asyncio
import random
import time
from collections import Counter
from contextlib import suppress

import pytest
import trio

from coterie.crdt import InsufficientRights
from coterie.node import LeadershipLost, SyncTimeout

SECONDS = 40
USERS = ["ann", "flo"]
NAMES = ["n0", "n1", "n2"]

pytestmark = pytest.mark.parametrize("is_fixed", [False, True], ids=["mistaken", "corrected"])


def record_request(node):
    """Make writes that conflict in every partition, but cause no failure."""
    node.counter("requests").increment()
    node.map("last_seen")[random.choice(USERS)] = round(time.time())


async def run_with_faults(cluster, stop):
    async with cluster.random_faults():
        await trio.sleep(SECONDS)
    stop.append(True)
    await trio.sleep(5)
    await cluster.converged(timeout=60)


def test_points(simulated_cluster, is_fixed):
    """A lost update: the total is read, changed and written back."""
    awarded, stop = Counter(), []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 3))
            record_request(node)
            user = random.choice(USERS)
            if is_fixed:
                node.counter(user).increment()
            else:
                node.map("points")[user] = node.map("points").get(user, 0) + 1
            await node.sync(acks=1, timeout=5)
            awarded[user] += 1

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        node = cluster["n0"]
        for user, count in sorted(awarded.items()):
            points = node.counter(user).value if is_fixed else node.map("points")[user]
            assert points >= count, f"{user} has too few points"

    simulated_cluster(scenario, program=program)


def test_seats(simulated_cluster, is_fixed):
    """A check-then-act: each node sells a seat if it reads that one is left."""
    sold, stop = [], []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 3))
            record_request(node)
            if is_fixed:
                with suppress(InsufficientRights):
                    node.bounded("seats").decrement()
                    await node.sync(acks=1, timeout=5)
                    sold.append(node.name)
            elif node.counter("seats").value > 0:
                node.counter("seats").decrement()
                await node.sync(acks=1, timeout=5)
                sold.append(node.name)

    async def scenario(cluster):
        for node in map(cluster.__getitem__, cluster.names):
            (node.bounded if is_fixed else node.counter)("seats").increment(8)
        await run_with_faults(cluster, stop)
        assert len(sold) <= 24, "too many seats were sold"

    simulated_cluster(scenario, program=program)


def test_orders(simulated_cluster, is_fixed):
    """A confirmation before `sync`, under asyncio."""
    confirmed, stop = [], []

    async def program(node):
        while not stop:
            await asyncio.sleep(random.uniform(1, 3))
            record_request(node)
            order = f"order-{random.getrandbits(24):06x}"
            node.map("orders")[order] = "paid"
            if is_fixed:
                await node.sync(acks=1, timeout=5)
            confirmed.append(order)

    async def scenario(cluster):
        async with cluster.random_faults():
            await asyncio.sleep(SECONDS)
        stop.append(True)
        await asyncio.sleep(5)
        await cluster.converged(timeout=60)
        missing = [order for order in confirmed if order not in cluster["n0"].map("orders")]
        assert not missing

    simulated_cluster(scenario, program=program, backend="asyncio")


def test_invoices(simulated_cluster, is_fixed):
    """A leader without fencing: a database accepts the writes of a replaced leader."""
    database, stop = [], []

    def insert(term):
        if not (is_fixed and database and term < database[-1]):
            database.append(term)

    async def program(node):
        while True:
            with suppress(LeadershipLost):
                async with node.leadership("billing", majority=True) as term:
                    while True:
                        await trio.sleep(0.5)
                        record_request(node)
                        insert(term)

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        is_ordered = database == sorted(database)
        assert is_ordered, "an old leader has written after its successor"

    simulated_cluster(scenario, program=program, expected=NAMES)


def test_connections(simulated_cluster, is_fixed):
    """A gauge that a crash leaves too high."""
    stop = []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(0.2, 1))
            record_request(node)
            if is_fixed:
                node.presence("connections").add(node.name)
                await trio.sleep(random.uniform(1, 3))
                node.presence("connections").remove(node.name)
                continue
            node.counter("connections").increment()
            try:
                await trio.sleep(random.uniform(1, 3))
            finally:
                node.counter("connections").decrement()

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        node = cluster["n0"]
        connections = (
            len(node.presence("connections")) if is_fixed else node.counter("connections").value
        )
        assert connections == 0

    simulated_cluster(scenario, program=program)


def test_usernames(simulated_cluster, is_fixed):
    """A uniqueness check: `sync` proves that a write has arrived, but not that it has won."""
    registered, stop = [], []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 3))
            record_request(node)
            name, owner = f"user{int(trio.current_time()) // 4}", node.name
            if is_fixed:
                # The name includes its owner, so no two nodes can choose the same name.
                name = f"{name}@{owner}"
            if name not in node.map("users"):
                node.map("users")[name] = owner
                with suppress(SyncTimeout):
                    await node.sync(acks="all", timeout=20)
                    registered.append((name, owner))

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        for name, owner in registered:
            assert cluster["n0"].map("users")[name] == owner, f"{name} has another owner"

    simulated_cluster(scenario, program=program)


def test_usage(simulated_cluster, is_fixed):
    """A read and a reset: in a partition, the owners on both sides bill the same usage."""
    used, bills, stop = [], [], []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 3))
            record_request(node)
            usage = node.counter("usage")
            usage.increment()
            used.append(1)
            if node.mine(["billing"]) and random.random() < 0.5:
                if is_fixed:
                    # The counter only grows, and the database knows how much has been billed.
                    bills.append(max(0, usage.value - sum(bills)))
                else:
                    bills.append(usage.value)
                    usage.reset()

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        unbilled = 0 if is_fixed else cluster["n0"].counter("usage").value
        total, expected = sum(bills) + unbilled, len(used)
        assert total <= expected

    simulated_cluster(scenario, program=program)


def test_accounts(simulated_cluster, is_fixed):
    """A delete in an `ormap`: a concurrent login brings the account back."""
    closed, stop = [], []

    def is_open(node, user):
        account = node.ormap("accounts").get(user, {})
        # A login never writes the plan, so the plan stays deleted.
        return "plan" in account if is_fixed else bool(account)

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 3))
            record_request(node)
            user = f"user{int(trio.current_time()) // 8}"
            if is_open(node, user) and random.random() < 0.2:
                del node.ormap("accounts")[user]
                await node.sync(acks=1, timeout=5)
                closed.append(user)
            elif is_open(node, user):
                node.ormap("accounts").map(user).counter("logins").increment()

    async def scenario(cluster):
        for number in range(6):
            cluster["n0"].ormap("accounts").map(f"user{number}").register("plan").set("free")
        await run_with_faults(cluster, stop)
        for user in closed:
            assert not is_open(cluster["n0"], user), f"{user} is back"

    simulated_cluster(scenario, program=program)


def test_lease(simulated_cluster, is_fixed):
    """A lease by `time.time()`: a node that misses the renewals takes a lease that is in use."""
    database, stop = [], []

    async def program(node):
        while not stop:
            await trio.sleep(random.uniform(1, 2))
            record_request(node)
            now = round(time.time(), 3)
            lease = node.register("lease").value or {"until": 0}
            if lease["until"] < now:
                lease = {"holder": node.name, "since": now}
            if lease["holder"] == node.name:
                node.register("lease").set(lease | {"until": now + 5})
                # The corrected database rejects a holder that has a successor.
                if not (is_fixed and database and lease["since"] < database[-1]):
                    database.append(lease["since"])

    async def scenario(cluster):
        await run_with_faults(cluster, stop)
        is_exclusive = database == sorted(database)
        assert is_exclusive, "the lease had two holders"

    simulated_cluster(scenario, program=program)


def test_mails(simulated_cluster, is_fixed):
    """A map as a queue: blocking workers on both sides of a partition take the same job."""
    sent, stop = Counter(), []

    def program(node):
        while not stop:
            time.sleep(random.uniform(1, 3))
            record_request(node)
            if job := min(node.map("outbox"), default=None):
                del node.map("outbox")[job]
                node.sync(acks=1, timeout=5)
                # The corrected worker gives the mail service the job as an idempotency key.
                if not (is_fixed and job in sent):
                    sent[job] += 1

    async def scenario(cluster):
        cluster["n0"].map("outbox").update({f"mail{number:02}": "hello" for number in range(80)})
        await run_with_faults(cluster, stop)
        for job, count in sent.items():
            assert count == 1, f"{job} was sent more than once"

    simulated_cluster(scenario, program=program, backend="blocking")
