"""Services: records of one writer each, which are there with their member."""

import pytest

from coterie.gossip.coordination import services as module
from coterie.gossip.coordination.services import Record
from coterie.gossip.timing import SECOND, Timing
from coterie.sim import Simulation


def services(sim, name):
    return sim[name]._peer().services


def record(name, port=80, **more):
    fields = {"address": "", "tags": [], "meta": {}, "weight": 1, "maintenance": None}
    return Record(name=name, port=port, **fields | {"checks": [], "rest": {}} | more)


def found(sim, name="web"):
    """By each running member: who offers a service."""
    return [
        [(each.member, each.id) for each in services(sim, node.name).found(name)]
        for node in sim.nodes
        if node.running
    ]


@pytest.fixture
def sim(monkeypatch):
    """Three members, for which hours are minutes."""
    monkeypatch.setattr(module, "RENEW", 60 * SECOND)
    monkeypatch.setattr(module, "LOOK", 10 * SECOND)
    made = Simulation(nodes=3, seed=5, timing=Timing(hide_services_after=120 * SECOND))
    made.run_until(Simulation.converged, timeout=60)
    return made


def test_all_members_find_an_instance_until_its_owner_deletes_it(sim):
    services(sim, "n1").put("a/b", record("web", tags=["v2", "v1"]))
    services(sim, "n2").put("a/b", record("web", tags=["v3"]))
    services(sim, "n2").put("c", record("orders"))
    assert found(sim)[1] == [("n1", "a/b")]  # at once, where it was written
    sim.run(1)
    assert [sorted(each) for each in found(sim)] == [[("n1", "a/b"), ("n2", "a/b")]] * 3
    assert services(sim, "n0").names() == {"orders": (), "web": ("v1", "v2", "v3")}
    assert list(services(sim, "n2").own()) == ["a/b", "c"]
    services(sim, "n2").delete("a/b")
    sim.run(1)
    assert found(sim) == [[("n1", "a/b")]] * 3


def test_an_instance_is_shown_for_a_while_after_its_member_failed(sim):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n1"].crash()
    sim.run(60)
    assert found(sim) == [[("n1", "a")]] * 2
    sim.run(120)
    assert found(sim) == [[]] * 2


def restarted(sim, name):
    sim[name].crash()
    sim.run(1)
    sim[name].restart()
    sim.run_until(lambda s: s[name]._peer().readiness.ready, timeout=60)


def test_a_member_that_restarts_shows_the_instances_of_a_failed_one_for_as_long_as_others(sim):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n1"].crash()
    sim.run(30)
    restarted(sim, "n0")
    restarted(sim, "n2")
    restarted(sim, "n2")
    assert found(sim) == [[("n1", "a")]] * 2
    assert services(sim, "n2").member("n1").state == "failed"
    assert [each.id for each in services(sim, "n2").offered_by("n1")] == ["a"]
    assert [each.name for each in sim["n2"]._peer().absent()] == ["n1"]
    sim.run(100)
    assert found(sim) == [[]] * 2
    for _ in range(2):
        restarted(sim, "n0")
        for _ in range(50):
            assert found(sim) == [[]] * 2
            sim.run(1)


def test_a_member_that_had_failed_before_can_be_made_to_leave(sim):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n1"].crash()
    sim.run(30)
    restarted(sim, "n0")
    restarted(sim, "n2")
    assert sim["n0"].force_leave("n1")
    sim.run_until(lambda s: found(s) == [[]] * 2, timeout=30)


@pytest.mark.parametrize("fails", [True, False])
def test_a_member_that_was_away_when_another_one_went_finds_out_how(sim, fails):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n0"].crash()
    sim.run(10)
    if fails:
        sim["n1"].crash()
    else:
        sim["n1"].leave()
    sim.run(10)
    sim["n0"].restart()
    for _ in range(50):
        sim.run(1)
        assert fails or found(sim) == [[]] * 2
    assert found(sim) == [[("n1", "a")] if fails else []] * 2
    sim.run(120)
    assert found(sim) == [[]] * 2


@pytest.mark.parametrize("lose_disk", [False, True])
def test_a_failed_member_that_returns_to_one_that_has_restarted_counts_as_it_is_now(sim, lose_disk):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n1"].crash()
    sim.run(20)
    restarted(sim, "n0")
    sim["n1"].restart(lose_disk=lose_disk)
    sim.run_until(Simulation.converged, timeout=60)
    assert found(sim) == [[] if lose_disk else [("n1", "a")]] * 3
    assert services(sim, "n0").lost() == []
    sim["n1"].leave()
    sim.run(1)
    restarted(sim, "n0")
    assert found(sim) == [[]] * 2


def test_both_sides_of_a_partition_find_their_own_and_all_are_back_when_it_heals(sim):
    for name in ("n0", "n1", "n2"):
        services(sim, name).put("a", record("web"))
    sim.run(1)
    sim.partition({"n0"}, {"n1", "n2"})
    sim.run(180)
    assert found(sim)[0] == [("n0", "a")]
    assert [sorted(each) for each in found(sim)[1:]] == [[("n1", "a"), ("n2", "a")]] * 2
    sim.heal()
    whole = [("n0", "a"), ("n1", "a"), ("n2", "a")]
    sim.run_until(lambda s: [sorted(each) for each in found(s)] == [whole] * 3, timeout=120)


@pytest.mark.parametrize("lose_disk", [False, True])
def test_records_survive_a_restart_with_the_disk_and_leave_no_ghost_without(sim, lose_disk):
    services(sim, "n1").put("a", record("web"))
    sim.run(2)
    sim["n1"].skew(-3600)
    sim["n1"].crash()
    sim.run(20)
    sim["n1"].restart(lose_disk=lose_disk)
    sim.run_until(Simulation.converged, timeout=60)
    assert found(sim) == [[] if lose_disk else [("n1", "a")]] * 3


def test_a_member_that_leaves_takes_its_services_along(sim):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    sim["n1"].leave()
    sim.run(1)
    assert found(sim) == [[]] * 2


def test_followers_are_told_of_services_and_of_the_list(sim):
    told = []
    services(sim, "n0").follow(told.append)
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    assert sorted(told) == ["", "web"]
    told.clear()
    services(sim, "n1").put("a", record("web", maintenance="update"))
    sim.run(1)
    assert told == ["web"]
    sim["n1"].crash()
    sim.run(10)
    assert told == ["web", "web"]
    services(sim, "n0").unfollow(told.append)


MONTHS = 100 * 24 * 3600


@pytest.mark.parametrize("who", [["n0"], ["n1"], ["n0", "n1", "n2"]])
@pytest.mark.parametrize("months", [MONTHS, -MONTHS])
def test_no_step_of_a_clock_ends_a_registration(sim, who, months):
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    for by in (months, -months):
        for name in who:
            sim[name].jump(by)
        for _ in range(100):
            assert found(sim) == [[("n1", "a")]] * 3
            sim.run(1)


def test_a_service_that_is_registered_under_a_wrong_clock_is_found(sim):
    sim["n1"].skew(-MONTHS)
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    assert found(sim) == [[("n1", "a")]] * 3


def test_what_another_member_writes_under_a_foreign_name_is_undone(sim):
    services(sim, "n1").put("a", record("web", port=1))
    sim.run(1)
    honest, liar = services(sim, "n1"), services(sim, "n2")
    liar._map.put(f"{honest._me}/a", module.pack([*record("web", port=2)]), 60)
    sim.run(1)
    assert services(sim, "n0").found("web")[0].record.port == 2
    liar._map.put(f"{honest._me}/b", module.pack([*record("web", port=3)]), 60)
    sim.run(40)
    assert [each.record.port for each in services(sim, "n0").found("web")] == [1]
    assert list(honest.own()) == ["a"]


def test_a_service_that_was_deregistered_in_the_last_moment_before_a_crash_stays_so(sim):
    services(sim, "n1").put("a", record("web"))
    services(sim, "n1").put("b", record("web"))
    sim.run(2)
    services(sim, "n1").delete("a")
    sim.run(0.02)
    assert found(sim)[0] == [("n1", "b")]
    sim["n1"].crash(power=True)  # the disk has no word of it
    sim.run(10)
    sim["n1"].restart()
    sim.run_until(Simulation.converged, timeout=60)
    sim.run(60)
    assert found(sim) == [[("n1", "b")]] * 3


def test_malformed_records_are_passed_over(sim):
    there = services(sim, "n1")
    wrong = [b"", b"\xc1", 1, None, module.pack([1] * 9), module.pack([*record("web", tags=[1])])]
    for number, value in enumerate(wrong):
        there._map.put(f"{there._me}/{number}", value, 60)
    there._map.put(b"bytes", 1, 60)
    sim.run(1)
    assert found(sim) == [[]] * 3
    assert services(sim, "n0").names() == {}


def test_a_member_offers_nothing_after_it_deregisters_its_last_service(sim):
    """An alias check calls `offered_by` for the member that it watches."""
    services(sim, "n1").put("a", record("web"))
    sim.run(1)
    assert [each.id for each in services(sim, "n2").offered_by("n1")] == ["a"]
    services(sim, "n1").delete("a")
    sim.run(1)
    assert services(sim, "n2").offered_by("n1") == []
