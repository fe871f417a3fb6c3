"""A first guess at a simulated cluster works, or explains the right call."""

from dataclasses import fields

import pytest
import trio

from coterie.node.errors import UnknownSettingError
from coterie.sim import Faults, SimTimeout
from coterie.sim.app import SimulatedCluster, run


def simulate(scenario, cls=SimulatedCluster):
    async def main():
        async with cls(nodes=2) as cluster:
            await scenario(cluster)

    run(main)


def test_converged_waits_for_a_minute_by_default():
    async def scenario(cluster):
        await cluster.converged()
        cluster.partition(["n0"])
        cluster["n0"].counter("hits").increment()
        with pytest.raises(SimTimeout, match="within 60 virtual seconds"):
            await cluster.converged()

    simulate(scenario)


def test_cluster_contains_its_names_and_explains_a_loop():
    async def scenario(cluster):
        cluster.crash("n1")
        assert [name in cluster for name in ("n0", "n1", "n2", 0, [])] == [True] * 2 + [False] * 3
        with pytest.raises(TypeError, match=r"cluster\.names"):
            list(cluster)

    simulate(scenario)


def test_assigning_a_fault_is_refused():
    async def scenario(cluster):
        for field in fields(Faults):
            with pytest.raises(AttributeError, match=rf"faults = Faults\({field.name}="):
                setattr(cluster, field.name, 1.0)
        assert cluster.faults == Faults()
        cluster.label = "no fault"

    simulate(scenario)


def test_subclass_can_define_a_fault_as_a_property():
    class Lossy(SimulatedCluster):
        loss = property(fset=lambda self, loss: setattr(self, "faults", Faults(loss=loss)))

    async def scenario(cluster):
        cluster.loss = 0.5
        assert cluster.faults.loss == 0.5

    simulate(scenario, Lossy)


def test_assigned_latency_is_refused():
    async def scenario(cluster):
        with pytest.raises(AttributeError, match=r"injects no fault; .* Faults\(delay=\.\.\.\)"):
            cluster.latency = 1

    simulate(scenario)


@pytest.mark.parametrize(("guess", "fault"), [("loss", "loss"), ("latency", "delay")])
def test_fault_among_the_settings_names_the_argument_faults(guess, fault):
    async def main():
        async with SimulatedCluster(nodes=1, **{guess: 0.2}):
            pass

    with pytest.raises(UnknownSettingError, match=rf"try: pass faults=Faults\({fault}=\.\.\.\)"):
        run(main)


def test_failure_of_the_scenario_is_not_repeated_for_each_program():
    async def program(_):
        await trio.sleep_forever()

    async def main():
        async with SimulatedCluster(3, program=program) as cluster:
            await trio.sleep(1)
            assert cluster["n0"].counter("sales").value == 1

    with pytest.raises(AssertionError) as caught:
        run(main)
    assert "does not fail the run" not in "".join(caught.value.__notes__)
