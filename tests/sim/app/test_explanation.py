"""Tests for the explanation that a failed run attaches to its exception."""

import re

import pytest
import trio

from coterie.sim.app import SimulatedCluster, history, run
from coterie.sim.app.runner import current_run


def explanation(scenario, message="failed", **options):
    """Run `scenario`, fail, and return the lines of the explanation with single spaces."""

    async def main():
        async with SimulatedCluster(3, **options) as cluster:
            await cluster.converged(30)
            await trio.sleep_until(10)
            await scenario(cluster)
            raise ValueError(message)

    with pytest.raises(ValueError, match=re.escape(message)) as caught:
        run(main)
    assert caught.value.args == (message,)
    _seed, text = caught.value.__notes__
    return [" ".join(line.split()) for line in text.splitlines()]


async def heal(cluster):
    await trio.sleep(1)
    cluster.heal()
    await cluster.converged(60)


def test_lost_write_is_shown_with_its_winner_and_the_value_that_both_had_read():
    async def scenario(cluster):
        cluster["n2"].map("points")["flo"] = 2
        await trio.sleep(1)
        cluster.partition({"n0"})
        for node, value in ("n0", 5), ("n0", 7), ("n1", 12):
            await trio.sleep(1)
            cluster[node].map("points")["flo"] = value
        await heal(cluster)

    lines = explanation(scenario, "flo")
    assert lines[1:7] == [
        "10.000 s n2 points['flo'] = 2",
        "11.000 s * partition: n0 | n1 n2",
        "12.000 s n0 points['flo'] = 5",
        "13.000 s n0 points['flo'] = 7 <- LOST to the concurrent write of 12 by n1 at 14.000 s",
        "14.000 s n1 points['flo'] = 12",
        "15.000 s * network healed",
    ]
    assert lines[-1] == "points['flo']: 12 on n0 n1 n2"


def test_only_last_writer_wins_types_lose_writes():
    async def scenario(cluster):
        cluster["n0"].map("m")["key"] = 0
        await cluster["n0"].sharded("big").put("key", 0)
        await trio.sleep(1)
        cluster.partition({"n0"})
        await trio.sleep(30)
        for number, node in enumerate([cluster["n0"], cluster["n1"]]):
            node.ormap("carts").register("ann").set(number)
            node.mvregister("mv").set(number)
            node.counter("c").increment()
            await node.sharded("big").put("key", f"from {node.name}")
            await trio.sleep(1)
        cluster["n0"].map("m").put("key", [1], ttl=500)
        await trio.sleep(1)
        del cluster["n2"].map("m")["key"]
        await heal(cluster)

    lost = [
        line.split(" s ")[1].split(" at ")[0] for line in explanation(scenario) if "LOST" in line
    ]
    assert lost == [
        "n0 carts['ann'] = 0 <- LOST to the concurrent write of 1 by n1",
        "n0 big['key'] = 'from n0' <- LOST to the concurrent write of 'from n1' by n1",
        "n0 m['key'] = [1] (ttl 500 s) <- LOST to the concurrent delete by n2",
    ]


def marks(lines):
    return [line.split(" s ")[1].split(" at ")[0] for line in lines if "<-" in line]


def test_removal_is_marked_only_if_a_concurrent_write_survives_or_repeats_it():
    async def scenario(cluster):
        first, second = cluster["n0"], cluster["n1"]
        for job in "done", "twice":
            first.ormap("jobs").register(job).set("mail")
        first.set("admins").add("eve")
        first.map("cart")["milk"] = 1
        first.expire("cart", 2)
        await trio.sleep(1)
        del second.ormap("jobs")["done"]
        await trio.sleep(10)
        cluster.partition({"n0"})
        del first.ormap("jobs")["twice"]
        second.set("admins").add("eve")
        await trio.sleep(1)
        del second.ormap("jobs")["twice"]
        first.set("admins").remove("eve")
        await heal(cluster)

    assert marks(explanation(scenario)) == [
        "n1 deletes jobs['twice'] <- REPEATS the concurrent delete by n0",
        "n0 admins.remove('eve') <- LOST to the concurrent add by n1",
    ]


def test_expiry_is_shown_and_a_write_that_outlives_its_winner_is_not_lost():
    async def scenario(cluster):
        cluster["n0"].counter("hits").increment(3)
        cluster["n0"].expire("hits", 5)
        cluster.partition({"n0"})
        cluster["n0"].map("lock")["k"] = "long"
        await trio.sleep(1)
        cluster["n1"].map("lock").put("k", "short", ttl=5)
        await heal(cluster)
        await trio.sleep(30)

    text = "\n".join(explanation(scenario))
    assert "lock['k'] = 'short' (ttl 5 s)" in text
    assert "hits -= 3 (now reads 0) (the name has expired)" in text
    assert "LOST" not in text


def test_simultaneous_updates_of_a_sharded_entry_lose_to_each_other():
    async def increment(entries):
        value = await entries.get("k")
        await trio.sleep(0.1)
        await entries.put("k", value + 1)

    async def scenario(cluster):
        await cluster["n0"].sharded("s").put("k", 0)
        await trio.sleep(10)
        async with trio.open_nursery() as nursery:
            for name in cluster.names:
                nursery.start_soon(increment, cluster[name].sharded("s"))

    lines = explanation(scenario)
    assert sum("s['k'] = 1 <- LOST" in line for line in lines) == 2
    assert lines[-1] == "s['k']: 1 on n0 n1 n2"


def test_sharded_entry_is_destroyed_with_its_only_replica():
    async def scenario(cluster):
        await cluster["n0"].sharded("s").put("k", "v")
        await trio.sleep(10)
        (holder,) = cluster["n0"].sharded("s").holders("k")
        cluster.crash(name := getattr(holder, "name", holder))
        await cluster.restart(name, lose_disk=True)

    lines = explanation(scenario, copies=1)
    assert "DESTROYED by the loss of its replicas" in marks(lines)[0]


def test_large_values_and_presence_show_where_they_differ():
    async def scenario(cluster):
        cluster["n0"].presence("lobby").add("ann")
        cluster.partition({"n0"})
        for name in "n0", "n1":
            cluster[name].map("users")["ann"] = dict.fromkeys("abcde", 0) | {"mail": name}
            await trio.sleep(1)

    assert explanation(scenario)[-2:] == [
        "users['ann']: {..., 'mail': 'n0'} on n0; {..., 'mail': 'n1'} on n1 n2",
        "lobby: ['ann'] on n0; [] on n1 n2",
    ]


@pytest.mark.parametrize("restarts", [False, True])
def test_only_a_write_that_reached_no_disk_and_no_member_is_destroyed(restarts):
    async def scenario(cluster):
        cluster.partition({"n0"})
        cluster["n0"].set("orders").add("saved")
        await trio.sleep(1)
        cluster["n0"].set("orders").add("unsaved")
        cluster.crash("n0")
        await heal(cluster)
        if restarts:
            await cluster.restart("n0")

    lines = explanation(scenario)
    assert "10.000 s n0 orders.add('saved')" in lines
    assert [line for line in lines if "DESTROYED" in line] == [
        "11.000 s n0 orders.add('unsaved') <- DESTROYED by the crash of n0; no other copy survived"
    ]


def test_write_on_a_lost_disk_is_destroyed():
    async def scenario(cluster):
        cluster.partition({"n0"})
        cluster["n0"].flag("open").enable()
        await trio.sleep(1)
        cluster.crash("n0")
        await cluster.restart("n0", lose_disk=True)

    assert "open = True <- DESTROYED by the loss of n0's disk" in "\n".join(explanation(scenario))


def test_explanation_ends_with_the_values_that_differ():
    async def scenario(cluster):
        cluster["n0"].map("same")["key"] = float("nan")
        cluster["n0"].counter("stock").increment(5)
        await trio.sleep(1)
        cluster.cut([("n0", "n2"), ("n1", "n2")])
        cluster["n0"].counter("stock").decrement(2)
        cluster["n0"].set("a b").add(("id", 1))
        await trio.sleep(1)

    lines = explanation(scenario)
    assert "11.000 s * partition: n0 n1 cannot send to n2" in lines
    assert "11.000 s n0 stock -= 2 (now reads 3)" in lines
    assert lines[-3:] == [
        "The running nodes differ on 2 values:",
        "stock: 3 on n0 n1; 5 on n2",
        "('id', 1) in 'a b': True on n0 n1; False on n2",
    ]


def test_long_run_is_explained_in_one_screen_and_users_text_cannot_add_lines():
    async def scenario(cluster):
        for round_ in range(20):
            cluster.partition({"n0"})
            for number in range(60):
                cluster[f"n{number % 3}"].map("a\nb")[f"{round_}\x1b{number // 3}"] = "x\n" * 1000
            await heal(cluster)
        cluster.partition({"n0"})
        for node in "n0", "n1":
            cluster[node].map("points")["flo"] = node
            await trio.sleep(1)

    lines = explanation(scenario, "flo has too few points")
    assert len(lines) <= 36
    assert all(len(line) < 200 and line.isprintable() for line in lines)
    assert any("points['flo'] = 'n0' <- LOST" in line for line in lines)


def test_failure_of_a_program_shows_the_nodes_as_they_were_before_it_left():
    async def program(node):
        await trio.sleep(5)
        node.counter("c").increment()
        assert node.name != "n1"

    async def main():
        async with SimulatedCluster(3, program=program) as cluster:
            cluster.partition({"n1"})
            await trio.sleep(60)

    with pytest.raises(ExceptionGroup) as caught:
        run(main)
    assert "n1 c += 1" in caught.value.__notes__[-1]
    assert "1 on n1" in caught.value.__notes__[-1] or "1 on n0 n1" in caught.value.__notes__[-1]


def test_recording_changes_no_trace_hash(monkeypatch):
    async def program(node):
        async with node.leadership("boss"):
            for number in range(5):
                node.counter("c").increment()
                node.expire("c", 1)
                await node.sharded("s").put("key", number)
                await trio.sleep(0.7)

    async def main():
        async with SimulatedCluster(2, program=program):
            await trio.sleep(8)

    recorded = run(main).trace_hash
    monkeypatch.setattr(history.History, "attach", lambda *_: None)
    assert run(main).trace_hash == recorded


def test_history_keeps_only_the_ends_of_large_values():
    async def main():
        async with SimulatedCluster(1) as cluster:
            page = "<" + "x" * 100_000 + ">"
            cluster["n0"].map("pages")["home"] = {"html": [page]}
            await cluster["n0"].sharded("pages").put("home", page.encode())
            recorded = current_run().history
            assert ["x>" in repr(write.value) for write in recorded.writes] == [True, True]
            assert "x" * 1000 not in repr((recorded.writes, recorded._shard_callers))

    run(main)
