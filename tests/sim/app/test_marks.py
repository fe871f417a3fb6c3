"""Which writes the explanation blames for a failed assertion, and which it must not blame."""

import asyncio
import time
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count

import pytest
import trio

from coterie.sim.app import SimulatedCluster, run
from coterie.sim.app.runner import current_run


def explain(main, **options):
    """Run `main`, which must fail, and return the lines of the explanation with single spaces."""
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        run(main, **options)
    return [" ".join(line.split()) for line in caught.value.__notes__[-1].splitlines()]


def marks(lines):
    return [line.split(" s ")[1].split(" at ")[0] for line in lines if "<-" in line]


@dataclass
class Sale:
    text: str


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("kind", ["map", "sharded"])
def test_receipt_numbers_that_restart_after_a_crash_overwrite_earlier_sales(kind, is_typed):
    sold = []
    options = {"type": Sale} if is_typed else {}

    async def program(node):
        await node.wait_ready(timeout=60)
        for receipt in range(1, 3):
            await trio.sleep(1)
            key, value = f"{node.name}-{receipt}", Sale(f"sale {len(sold)}")
            value = value if is_typed else asdict(value)
            sold.append(value)
            if kind == "map":
                node.map("sales", **options)[key] = value
            else:
                await node.sharded("sales", **options).put(key, value)
            node.map("status")[node.name] = receipt

    async def main():
        async with SimulatedCluster(2, program=program) as cluster:
            await trio.sleep(20)
            cluster.crash("n1")
            await cluster.restart("n1")
            await trio.sleep(20)
            if kind == "map":
                stored = len(cluster["n0"].map("sales"))
            else:
                stored = len([item async for item in cluster["n0"].sharded("sales").items()])
            assert stored == len(sold)

    lines = explain(main)
    assert [mark.split(" of {")[0] for mark in marks(lines)] == [
        "n1 sales['n1-1'] = {'text': 'sale 4'} <- OVERWRITES the unread write",
        "n1 sales['n1-2'] = {'text': 'sale 5'} <- OVERWRITES the unread write",
    ]
    assert all("by an earlier process of n1" in mark for mark in marks(lines))
    assert sum("n1 sales['n1-1'] =" in line for line in lines) == 2


def test_write_that_follows_a_read_of_its_key_overwrites_nothing():
    async def program(node):
        await node.wait_ready(timeout=60)
        node.map("starts")[node.name] = node.map("starts").get(node.name, 0) + 1

    async def main():
        async with SimulatedCluster(2, program=program) as cluster:
            await trio.sleep(20)
            cluster.crash("n1")
            await cluster.restart("n1")
            await trio.sleep(20)
            assert cluster["n0"].map("starts")["n1"] == 1

    assert not marks(explain(main))


async def oversell(cluster):
    """Sell the last tea on both sides of a partition, and destroy a sale of coffee."""
    await cluster.converged(30)
    cluster["n0"].counter("left/tea").increment()
    await trio.sleep_until(10)
    cluster.partition({"n0"})
    for name in "n0", "n1":
        left = cluster[name].counter("left/tea")
        if left.value > 0:
            left.decrement()
            cluster[name].map("sales")[f"{name}-1"] = "tea"
        await trio.sleep(1)
    cluster["n0"].map("sales")["n0-2"] = "coffee"
    cluster.crash("n0")
    cluster.heal()
    await cluster.restart("n0")
    await cluster.converged(60)


MISSED = "its check missed the concurrent decrement by n0"


def test_checked_decrements_of_the_asserted_counter_are_marked():
    async def main():
        async with SimulatedCluster(3) as cluster:
            await oversell(cluster)
            sales = dict(cluster["n0"].map("sales"))
            assert sales
            assert cluster["n0"].counter("left/tea").value >= 0

    lines = explain(main)
    assert marks(lines) == [f"n1 'left/tea' -= 1 (now reads 0) <- RACES: {MISSED}"]
    assert "10.000 s n0 'left/tea' -= 1 (now reads 0)" in lines


def test_oversold_counter_is_shown_instead_of_a_destroyed_write_of_the_asserted_map():
    async def main():
        async with SimulatedCluster(3) as cluster:
            await oversell(cluster)
            assert list(cluster["n0"].map("sales").values()).count("tea") <= 1

    lines = explain(main)
    assert not marks(lines)
    assert f"At 11.000 s, n1 'left/tea' -= 1 (now reads 0), but {MISSED} at 10.000 s." in lines


def test_check_misses_a_decrement_that_arrives_during_the_payment():
    async def program(node):
        await trio.sleep(10 + int(node.name[1]))
        if node.counter("seats").value > 0:
            await trio.sleep(3)
            node.counter("seats").decrement()

    async def main():
        async with SimulatedCluster(2, program=program) as cluster:
            cluster["n0"].counter("seats").increment()
            await trio.sleep(20)
            assert cluster["n0"].counter("seats").value >= 0

    assert marks(explain(main)) == [f"n1 seats -= 1 (now reads -1) <- RACES: {MISSED}"]


def test_concurrent_decrements_without_a_check_are_in_no_conflict():
    async def main():
        async with SimulatedCluster(2) as cluster:
            cluster.partition({"n0"})
            for name in cluster.names:
                cluster[name].counter("balance").decrement()
            assert cluster["n0"].counter("balance").value == 0

    assert not marks(explain(main))


async def sell_under_trio(node):
    for number in count():
        await trio.sleep(1)
        node.map("sales")[f"{node.name}-{number}"] = 1
        await node.sync(acks=1, timeout=5)


async def sell_under_asyncio(node):
    for number in count():
        await asyncio.sleep(1)
        node.map("sales")[f"{node.name}-{number}"] = 1
        await node.sync(acks=1, timeout=5)


def sell_in_a_thread(node):
    for number in count():
        time.sleep(1)
        node.map("sales")[f"{node.name}-{number}"] = 1
        node.sync(acks=1, timeout=5)


@pytest.mark.parametrize(
    ("backend", "program"),
    [("trio", sell_under_trio), ("asyncio", sell_under_asyncio), ("blocking", sell_in_a_thread)],
)
def test_write_that_was_killed_before_its_sync_returned_is_not_blamed(backend, program):
    sleep = asyncio.sleep if backend == "asyncio" else trio.sleep

    async def main():
        async with SimulatedCluster(2, program=program) as cluster:
            await sleep(10)
            cluster.partition({"n1"})
            crash = partial(current_run().after_step.append, partial(cluster.crash, "n1"))
            current_run().history.on_next_write["n1"] = crash
            await sleep(5)
            assert len(cluster["n0"].map("sales")) < 3

    lines = explain(main, backend=backend)
    assert not marks(lines)
    assert "Conflicts and losses that are not marked: 1 in sales." in lines


async def collide(cluster, name, key):
    cluster.partition({"n0"})
    for node in "n0", "n1":
        await trio.sleep(1)
        cluster[node].map(name)[key] = node
    cluster.heal()
    await cluster.converged(60)


def test_conflict_that_only_a_passed_assertion_has_read_is_not_blamed():
    async def main():
        async with SimulatedCluster(2) as cluster:
            await collide(cluster, "themes", "ann")
            cluster["n0"].counter("visits").increment()
            assert cluster["n0"].map("themes")["ann"] == "n1"
            total = cluster["n0"].counter("visits").value
            assert total == 2

    assert not marks(explain(main))


def test_conflict_on_another_key_than_the_asserted_one_is_not_blamed():
    async def main():
        async with SimulatedCluster(2) as cluster:
            await collide(cluster, "points", "ann")
            cluster["n0"].map("points")["flo"] = 1
            is_right = cluster["n0"].map("points")["flo"] == 2
            assert is_right, "too few points"

    assert not marks(explain(main))


async def sell_from_an_ormap(cluster):
    """Oversell tea, while milk has a harmless race and a heartbeat loses a write."""
    await cluster.converged(30)
    for product, amount in ("milk", 100), ("tea", 1):
        cluster["n0"].ormap("stock").counter(product).increment(amount)
    await trio.sleep(1)
    cluster.partition({"n0"})
    for name in cluster.names:
        stock = cluster[name].ormap("stock")
        for product, left in stock.value.items():
            if left > 0:
                stock.counter(product).decrement()
    await collide(cluster, "heartbeat", "last")


async def fail_with_a_word_of_another_name(node):
    assert node.ormap("stock")["tea"] >= 0, "oversold since the last heartbeat"


async def fail_for_any_product(node):
    is_right = all(left >= 0 for left in node.ormap("stock").value.values())
    assert is_right


async def fail_after_a_print_and_a_passed_assertion(node):
    left = node.ormap("stock")["tea"]
    assert node.map("heartbeat")["last"]
    print(node.ormap("stock")["tea"], node.map("heartbeat").value)
    assert left >= 0


@pytest.mark.parametrize(
    "check",
    [
        fail_with_a_word_of_another_name,
        fail_for_any_product,
        fail_after_a_print_and_a_passed_assertion,
    ],
)
def test_only_the_oversold_counter_of_an_ormap_is_blamed(check):
    async def main():
        async with SimulatedCluster(2) as cluster:
            await sell_from_an_ormap(cluster)
            await check(cluster["n0"])

    assert marks(explain(main)) == [f"n1 stock['tea'] -= 1 (now reads 0) <- RACES: {MISSED}"]
