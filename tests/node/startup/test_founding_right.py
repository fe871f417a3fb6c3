"""A node without a disk founds a cluster only if `join` is empty or names it."""

import socket

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.node import Node, NodeError
from coterie.node.network import udp
from coterie.sim.app import SimulatedCluster
from tests.marks import linux_only, unix_only
from tests.namespaces import networks, run_in_namespace
from tests.node.simulated import keep_first, ready, simulated, start_new
from tests.node.threaded_nodes import in_child
from tests.ports import reserve_port

SERVICE = "10.0.0.1"
OWN = "10.0.0.2"


@pytest.mark.parametrize(
    ("settings", "founds"),
    [
        ({"join": [SERVICE]}, False),
        ({"join": [SERVICE], "data_dir": ":memory:"}, False),
        ({"join": [SERVICE, f"{OWN}:7000"]}, False),
        ({"join": []}, True),
        ({"join": [SERVICE, OWN]}, True),
        ({"join": [SERVICE, "127.0.1.1"]}, True),
        ({"join": [SERVICE], "bootstrap": True}, True),
        ({"join": [SERVICE], "data_dir": "n1"}, True),
    ],
)
@simulated
async def test_lone_node_needs_the_right_to_found(settings, founds):
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        node = await start_new(cluster, "n1", **{"data_dir": None} | settings)
        await trio.sleep(60)
        assert node.readiness.ready == founds


@simulated
async def test_workers_outwait_the_boot_of_their_service():
    async with SimulatedCluster(3) as cluster:
        cluster["n0"].map("points")["flo"] = 700
        await keep_first(cluster, 0)
        worker = await start_new(cluster, "n1", join=[SERVICE], data_dir=None)
        follower = await start_new(cluster, "n2", join=[OWN], data_dir=None)
        await trio.sleep(120)
        for node in (worker, follower):
            node.map("points")[node.name] = 1
            with pytest.raises(NodeError, match="still starting"):
                node.map("points").get("flo", 0)
        await cluster.restart("n0")
        await ready(cluster, "n1", "n2")
        await cluster.converged()
        assert follower.map("points").value == {"flo": 700, "n1": 1, "n2": 1}


@pytest.mark.parametrize("bootstrap", [None, False])
@simulated
async def test_member_with_a_disk_does_not_wait_for_a_node_without_the_right(bootstrap):
    async with SimulatedCluster(3) as cluster:
        await keep_first(cluster, 0)
        worker = await start_new(cluster, "n1", join=[SERVICE], data_dir=None)
        member = await start_new(cluster, "n2", join=[OWN], bootstrap=bootstrap)
        await trio.sleep(60)
        assert worker.readiness.ready == member.readiness.ready == (bootstrap is None)


@simulated
async def test_observer_at_the_join_address_is_not_enough():
    async with SimulatedCluster(2, data_dir=None) as cluster:
        await keep_first(cluster, 0)
        await start_new(cluster, "n0", join=[], observer=True)
        worker = await start_new(cluster, "n1", join=[SERVICE])
        await trio.sleep(60)
        assert not worker.readiness


@simulated
async def test_simulated_node_restarts_alone_without_a_disk():
    async with SimulatedCluster(2, data_dir=None) as cluster:
        await keep_first(cluster, 0)
        await cluster.restart("n1")
        await ready(cluster, "n1")


def may_found(node):
    return not node._runtime.joins.founding_right.required_seeds()


@networks
def test_every_address_of_the_host_names_a_node_that_listens_on_it():
    program = """
        import json
        from coterie import BlockingNode, Config

        def may_found(make=Config, **settings):
            with BlockingNode(make(secret="s" * 40, ready_timeout=0, **settings)) as node:
                return not node._runtime.joins.founding_right.required_seeds()

        local = lambda **settings: Config.local("founders", **settings)
        print(json.dumps([
            may_found(bind="0.0.0.0:7847", join=["10.2.0.1"]),
            may_found(bind="0.0.0.0:7847", join=["127.0.1.1"]),
            may_found(bind="0.0.0.0:7847", join=["192.0.2.1:9"], advertise="192.0.2.1:9"),
            may_found(local, join=["10.2.0.1:21000"]),
            may_found(bind="0.0.0.0:7847", join=["10.2.0.1:21000"]),
            may_found(bind="127.0.0.2:7847", join=["127.0.0.1"]),
            may_found(local, join=["10.2.0.2"]),
        ]))
    """
    setup = "address add 10.1.0.1/24 dev one\naddress add 10.2.0.1/24 dev two"
    assert run_in_namespace(setup, program) == [True] * 4 + [False] * 3


def test_own_host_name_names_the_node_even_if_it_does_not_resolve(monkeypatch, application):
    monkeypatch.setattr(socket, "gethostname", lambda: "own..invalid")
    join = ["own..invalid", f"127.0.0.2:{reserve_port()}"]
    config = Config.local(
        application, join=join, bind="127.0.0.1:0", secret="s" * 40, ready_timeout=0
    )
    with BlockingNode(config) as node:
        assert may_found(node)


@unix_only("fork")
@pytest.mark.parametrize("has_right", [True, False])
def test_forked_child_inherits_the_right_of_its_parent(has_right):
    join = [] if has_right else [f"127.0.0.1:{reserve_port()}"]
    config = Config(bind="127.0.0.1:0", join=join, ready_timeout=0)

    def restart():
        node.members()
        inherited = may_found(node)
        node.close()
        return inherited, may_found(node.start())

    with BlockingNode(config, after_fork="rejoin") as node:
        assert in_child(restart) == repr((has_right, has_right))


@linux_only
async def test_waiting_node_tests_each_host_only_once(monkeypatch):
    config = Config(bind="0.0.0.0:0", join=["127.0.0.2:9"], secret="s" * 40, ready_timeout=0)
    async with Node(config) as node:
        right = node._runtime.joins.founding_right
        right.required_seeds()
        with monkeypatch.context() as patch:
            patch.setattr(udp, "is_local", lambda _: pytest.fail("the host was tested again"))
            assert right.required_seeds()
