"""Every remedy in a message about a start works when an operator follows it."""

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.node import NodeError, StartError
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import keep_first, ready, simulated, start_new
from tests.node.threaded_nodes import config
from tests.ports import reserve_port
from tests.waiting import until

SERVICE = "10.0.0.1"
OWN = "10.0.0.2"
BOOTSTRAP = "`bootstrap = true`"
DISKLESS = {"join": [SERVICE], "data_dir": None}
JOINER = DISKLESS | {"bootstrap": False}
OTHER_SECRET = {"join": [SERVICE], "secret": "another secret " * 3, "ready_timeout": 0}


async def stop_service(cluster):
    await cluster.leave("n0")


async def silence_service(cluster):
    await cluster.leave("n0")
    cluster.partition({"n0"})


async def keep_service(cluster):
    pass


async def restart_service(cluster, _):
    cluster.heal()
    await cluster.restart("n0")


async def start_empty_host(cluster, _):
    cluster.heal()


def change(**changes):
    async def restart(cluster, settings):
        cluster.crash("n1")
        await start_new(cluster, "n1", **settings | changes)

    return restart


@pytest.mark.parametrize(
    ("prepare", "settings", "advice", "follow"),
    [
        (stop_service, DISKLESS, "start a member there", restart_service),
        (stop_service, DISKLESS, f"own address {OWN}:7847", change(join=[SERVICE, f"{OWN}:7847"])),
        (silence_service, DISKLESS, "reconnect the members in `join`", restart_service),
        (silence_service, DISKLESS, BOOTSTRAP, change(bootstrap=True)),
        (silence_service, {"join": [SERVICE]}, "reconnect the silent hosts", start_empty_host),
        (silence_service, {"join": [SERVICE, OWN]}, "remove retired ones", change(join=[OWN])),
        (silence_service, {"join": [SERVICE]}, BOOTSTRAP, change(bootstrap=True)),
        (stop_service, JOINER, "member that has the data", restart_service),
        (stop_service, JOINER, BOOTSTRAP, change(bootstrap=True)),
        (stop_service, {"join": [], "bootstrap": False}, BOOTSTRAP, change(bootstrap=True)),
        (
            stop_service,
            {"join": [], "min_members": 2},
            "without `min_members`",
            change(bootstrap=True, min_members=1),
        ),
        (stop_service, {"join": [SERVICE], "observer": True}, "a full member", restart_service),
        (stop_service, {"join": [], "observer": True}, "a full member", restart_service),
        (keep_service, OTHER_SECRET | {"bootstrap": True}, "from `join`", change(join=[])),
        (
            keep_service,
            {"join": [SERVICE], "cluster": "x", "ready_timeout": 0},
            "secret and name",
            change(cluster=None),
        ),
    ],
)
@simulated
async def test_remedy_of_a_refused_read_works(prepare, settings, advice, follow):
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 1)
        await prepare(cluster)
        node = await start_new(cluster, "n1", **settings)
        await trio.sleep(30)
        with pytest.raises(NodeError) as refusal:
            node.map("points").get("flo")
        assert advice in refusal.value.remedy
        # No other remedy would found a cluster for a rejected node or an observer.
        if prepare is keep_service or settings.get("observer"):
            assert "bootstrap" not in str(refusal.value)
        await follow(cluster, settings)
        await ready(cluster, "n1")
        assert cluster["n1"].map("points").get("flo") is None


def refusal_of(node):
    """Return the error of a read, without the wait of a call outside of a batch."""
    try:
        with node.batch():
            node.map("points").get("flo")
    except NodeError as error:
        return str(error)
    return ""


def test_rejected_start_advises_a_separate_cluster_that_works():
    with BlockingNode(config("production", secret="one secret " * 4)) as other:
        with pytest.raises(StartError, match="remove that cluster's addresses from `join`"):
            BlockingNode(
                config("staging", other, secret="two secrets " * 4, ready_timeout=2)
            ).start()
        with BlockingNode(config("staging", secret="two secrets " * 4)) as node:
            assert not refusal_of(node)


def test_node_with_a_taken_name_is_told_to_choose_another():
    with BlockingNode(config("a")) as other:
        twin = config("b", other, ready_timeout=0)
        # This process refuses a second node of that name by itself.
        object.__setattr__(other, "_config", config("a", cluster="elsewhere"))
        with BlockingNode(config("a", other, ready_timeout=0)) as node:
            until(lambda: "another `name`" in refusal_of(node))
        with BlockingNode(twin) as node:
            node.wait_ready(timeout=30)


def test_node_without_a_fixed_port_is_told_to_choose_one(application):
    join = [f"127.0.0.2:{reserve_port()}"]
    settings = {"bind": "127.0.0.1:0", "join": join, "secret": "s" * 40, "ready_timeout": 0}
    for made, advice in [
        (Config(**settings), "give it a fixed port in `bind`, and add its own address to `join`"),
        (Config.local(application, **settings), "add its own address 127.0.0.1 to `join`"),
    ]:
        with BlockingNode(made) as node:
            assert node._runtime.joins.founding_right.describe_listing() == advice


@simulated
async def test_warning_of_a_start_that_gives_up_has_the_remedy(caplog):
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        await start_new(cluster, "n1", **DISKLESS)
    (warning,) = [text for text in caplog.messages if "continuing after" in text]
    assert warning.endswith(f"add its own address {OWN}:7847 to `join`")
