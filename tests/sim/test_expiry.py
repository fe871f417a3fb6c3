"""Entries with a time to live under faults: partitions, crashes, wrong clocks, random plans."""

from random import Random

import pytest

from coterie.crdt import LWWMap, LWWRegister, ORSet
from coterie.gossip.cluster_clock import CommonClock
from coterie.gossip.internal_maps import InternalMap
from coterie.gossip.replication.expiry import KEEP
from coterie.gossip.timing import SECOND
from coterie.sim import Simulation
from coterie.sim.invariants.oracle import Oracle
from coterie.sim.plans.runner import play
from coterie.sim.search.swarm import draw


def formed(nodes=3, seed=7):
    sim = Simulation(nodes=nodes, seed=seed)
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    sim.run(15)
    return sim


def sessions(sim):
    return [dict(node.map("sessions")) for node in sim.nodes if node.running]


def test_clocks_that_differ_change_no_end():
    sim = formed()
    sim["n1"].skew(20)
    sim["n2"].skew(-7200)
    sim.run(5)
    for node in sim.nodes:
        node.map("sessions").put(node.name, 1, ttl=60)
    for seconds, there in [(59, 3), (2, 0)]:
        sim.run(seconds)
        assert [*map(len, sessions(sim))] == [there] * 3
        assert sim.converged()
    sim.check()


@pytest.mark.parametrize("honest", [True, False])
def test_nothing_with_time_left_is_gone_when_all_clocks_are_set_for_a_moment(monkeypatch, honest):
    if not honest:
        monkeypatch.setattr(CommonClock, "certain", CommonClock.__call__)
    sim = formed()
    sim["n0"].map("sessions").put("k", 1, ttl=600)
    sim.run(15)
    sim["n0"].crash()  # else it would write the end anew
    for by in (7200, -7200):
        for name in ("n1", "n2"):
            sim[name].jump(by)
        sim.run(KEEP / SECOND + 5)
    assert sessions(sim) == [{"k": 1} if honest else {}] * 2
    assert not sim.violations()  # when most clocks are wrong, the guarantees allow the loss


def test_a_machine_that_slept_drops_nothing_before_its_clock_is_sure():
    """All it had to do while it slept is due at once."""
    sim = Simulation(nodes=2, seed=1)
    sim.run(1)
    sim["n1"].map("sessions").put("k", 1, ttl=60)
    sim.run(0.1)
    sim["n0"].jump(60, monotonic=True)
    sim.run(5)
    assert sessions(sim)[1] == {"k": 1}
    sim.check()


def test_what_ended_in_a_partition_does_not_come_back_when_it_heals():
    sim = formed(4)
    sim["n0"].map("sessions").update({"before": 1, "stays": 1}, ttl=30)
    sim.run(1)
    sim.partition(["n0", "n1"], ["n2", "n3"])
    sim["n3"].map("sessions").put("during", 1, ttl=20)
    sim["n0"].map("sessions").put("stays", 2, ttl=1000)
    sim.run(90)
    assert sessions(sim) == [{"stays": 2}] * 2 + [{}] * 2
    sim.heal()
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    assert sessions(sim) == [{"stays": 2}] * 4
    sim.check()


def test_a_member_that_was_down_shows_nothing_that_has_ended():
    sim = formed()
    sim["n0"].map("sessions").update({"short": 1}, ttl=10)
    sim["n0"].map("sessions").update({"long": 1}, ttl=300)
    sim.run(2)
    sim["n2"].crash()
    sim.run(30)
    sim["n2"].restart()
    assert dict(sim["n2"].map("sessions")) == {"long": 1}
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    assert sessions(sim) == [{"long": 1}] * 3
    sim.run(300)
    assert sessions(sim) == [{}] * 3
    sim.check()


def some_end(patch):
    """Half of all writes that can have an end have one."""
    # The oracle knows only the TTLs in the plan. The checkers `kept` and `gone` see these too.
    patch.setattr(Oracle, "_check", lambda *_, **__: None)
    for kind, method in (
        (LWWMap, "put"), (LWWMap, "update"), (ORSet, "add"), (LWWRegister, "set"),
    ):  # fmt: skip
        honest = getattr(kind, method)

        def write(self, *given, honest=honest, **named):
            if isinstance(self, InternalMap) or len(given) > 2:  # the caller has chosen an expiry
                return honest(self, *given, **named)
            if b"ledger" in self._prefix:  # `whole` adds up its entries, so none may expire alone
                return honest(self, *given, **named)
            random = Random(f"{self.replica} {self._kernel.context.last(self.replica)}")
            ttl = random.choice([None] * 6 + [0.05, 0.4, 3, 12, 60, 300])
            return honest(self, *given, ttl=ttl)

        patch.setattr(kind, method, write)


@pytest.mark.parametrize(
    "seed",
    [
        30_000,
        *(pytest.param(seed, marks=pytest.mark.long) for seed in range(30_001, 30_008)),
    ],
)
def test_every_invariant_holds_in_random_plans(monkeypatch, seed):
    some_end(monkeypatch)
    assert not play(draw(seed)).violations


def test_a_jump_of_both_clocks_does_not_shorten_the_members_own_entries():
    sim = formed()
    sim["n2"].map("sessions").put("k", 1, ttl=600)
    sim.run(2)
    sim["n2"].jump(3600, monotonic=True)
    sim.run(30)
    sim["n2"].skew(0)
    sim.run(90)
    assert sessions(sim) == [{"k": 1}] * 3
