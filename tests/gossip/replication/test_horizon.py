"""Only garbage ends the wait for an absent member before the horizon."""

from dataclasses import replace

import pytest

from coterie.gossip import Timing
from coterie.gossip.effects import OperatorWarning
from tests.gossip.expiry.clusters import cluster, expire
from tests.gossip.replication.clusters import log_length

LIMIT = 40


def partitioned_cluster():
    """Return a cluster in which n2 is cut off with a put that the others have overruled."""
    net, (a, b, absent) = cluster(3, timing=replace(Timing.lan(), horizon_events=LIMIT))
    a.map("sessions")["ann"] = 1
    a.map("m").update({str(key): 0 for key in range(2 * LIMIT)})
    net.run(3)
    net.cut(["n0", "n1"], ["n2"])
    absent.map("sessions")["ann"] = 2
    net.run(1)
    del a.map("sessions")["ann"]
    net.run(20)
    return net, a, b


def ended_waits(net, name):
    return [w.member for w in net.effects(name, OperatorWarning) if w.kind == "wait ended"]


def increment(net, a, b, number):
    a.counter("views").increment()


def overwrite(net, a, b, number):
    b.map("m")[str(number % (2 * LIMIT))] = number
    net.run(0.03)
    a.map("m")[str(number % (2 * LIMIT))] = number


def overwrite_with_ttl(net, a, b, number):
    b.map("cache").put(str(number), 1, ttl=1)
    net.run(0.03)
    a.map("cache").put(str(number), 2, ttl=1)


def toggle(net, a, b, number):
    a.set("online").add("ann")
    a.set("online").remove("ann")


def revive(net, a, b, number):
    """Delete a key for long enough that the delete is evicted, and then write the key again."""
    if number % 20 == 0:
        a.map("m").pop(str(number // 20), None)
    if number % 20 == 10:
        a.map("m")[str(number // 20 - 4)] = 1
    for _ in range(3):
        a.counter("views").increment()


@pytest.mark.parametrize("update", [increment, overwrite, overwrite_with_ttl, toggle, revive])
def test_updates_without_garbage_keep_a_delete_in_bounded_memory(update):
    net, a, b = partitioned_cluster()
    for number in range(10 * LIMIT):
        update(net, a, b, number)
        net.run(0.03)
    net.run(70)
    a.counter("views").increment()
    net.run(3)
    limit = LIMIT + len(a.store.entries)
    assert len(a.store.entries) < 3 * LIMIT
    assert log_length(a) <= limit
    assert len(a.store.short_contexts.replaced) <= limit
    assert sum(map(len, a.store.update_log.evicted.garbage.values())) <= 12
    net.heal()
    net.until(lambda: net.has_converged() and net.has_same_data(), 60)
    assert [peer.map("sessions").value for peer in net.peers.values()] == [{}] * 3
    assert ended_waits(net, "n0") == []
    net.until(lambda: a.map("sessions").residue == 0 and not a.store.update_log.evicted.dots, 30)


def delete(net, a, number):
    a.map("jobs")[str(number)] = 1
    del a.map("jobs")[str(number)]


def remove(net, a, number):
    a.set("jobs").add(number)
    a.set("jobs").remove(number)


def let_expire(net, a, number):
    a.set(f"jobs {number}").add(1)
    expire(net, a, f"jobs {number}", 0.5)


@pytest.mark.parametrize("update", [delete, remove, let_expire])
def test_garbage_ends_the_wait_with_a_warning(update):
    net, a, _ = partitioned_cluster()
    for number in range(LIMIT + 10):
        update(net, a, number)
        net.run(0.2)
        assert number > LIMIT - 5 or not ended_waits(net, "n0")
    net.run(30)
    assert ended_waits(net, "n0") == ended_waits(net, "n1") == ["n2"]
    # Only the latest tombstones stay, for a late return.
    stored = {key for key in (*a.store.entries, *a.store.removals) if b"jobs" in key}
    assert stored <= a.store.collector.kept.keys()
    assert len(stored) == (3 if update is delete else 0)
