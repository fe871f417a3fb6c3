"""The largest cluster that the README supports replicates its data through a partition."""

import pytest

from coterie.sim.app import SimulatedCluster, run

MEMBERS = 200


def write_on_each(nodes, phase):
    for node in nodes:
        node.counter("writes").increment()
        node.set("writers").add(f"{node.name} {phase}")
        node.map("phases")[node.name] = phase


def count_alive(node):
    return sum(member.state == "alive" for member in node.members())


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_two_hundred_members_replicate_through_a_partition():
    """This takes many CPU minutes, because one process does the work of all members."""

    async def main():
        async with SimulatedCluster(MEMBERS, data_dir=None) as cluster:
            nodes = [cluster[name] for name in cluster.names]
            await cluster.converged(timeout=120)
            write_on_each(nodes, "before")
            await cluster.converged(timeout=60)

            half = MEMBERS // 2
            cluster.partition(cluster.names[:half], cluster.names[half:])
            await cluster.until(lambda: all(count_alive(node) == half for node in nodes), 60)
            write_on_each(nodes, "during")
            nodes[0].set("writers").remove(f"{nodes[-1].name} before")

            def has_the_writes_of_its_side(node):
                return node.counter("writes").value == MEMBERS + half

            await cluster.until(lambda: all(map(has_the_writes_of_its_side, nodes)), 60)

            cluster.heal()
            await cluster.converged(timeout=120)
            writers = {
                f"{name} {phase}" for name in cluster.names for phase in ("before", "during")
            }
            writers.remove(f"{nodes[-1].name} before")
            for node in nodes:
                assert node.counter("writes").value == 2 * MEMBERS
                assert set(node.set("writers")) == writers
                assert dict(node.map("phases")) == dict.fromkeys(cluster.names, "during")

    run(main, seed=1)
