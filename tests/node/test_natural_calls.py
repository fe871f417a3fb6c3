"""A natural call does what it looks like, or raises before anything happens."""

import socket
from contextlib import suppress
from datetime import date
from decimal import Decimal
from unittest import mock
from uuid import UUID

import pytest

from coterie import BlockingNode, Config, Node
from coterie.agent.client import DEFAULT_TIMEOUT, Client
from coterie.crdt import CrdtError
from coterie.node.configuration.durations import duration_seconds
from coterie.node.configuration.loading import check_variable_names

TOKEN = UUID(int=1)
DAY = date(2027, 1, 1)


@pytest.fixture(scope="module")
def node():
    with BlockingNode(Config(name="traps", bind="127.0.0.1:0", tags={"role": "web"})) as node:
        node.register("off").set(value=False)
        node.counter("three").increment(3)
        node.set("revoked").update([str(TOKEN), DAY.isoformat()])
        node.set("grants").add((str(TOKEN), 7))
        node.map("users")["42"] = 1
        node.ormap("carts").counter("42").increment()
        node.presence("room").add(str(TOKEN))
        yield node


@pytest.mark.needs_packages("pydantic")
@pytest.mark.parametrize(
    "trap",
    [
        lambda node: bool(node.register("off")),
        lambda node: bool(node.register("off", type=bool)),
        lambda node: bool(node.mvregister("unset")),
        lambda node: bool(node.bounded("sold out")),
        lambda node: (TOKEN, 7) in node.set("grants"),
        lambda node: TOKEN in node.set("revoked"),
        lambda node: node.set("revoked").isdisjoint([DAY]),
        lambda node: node.set("revoked").difference([TOKEN]),
        lambda node: node.map("users").get(42),
        lambda node: 42 in node.map("users", type=int),
        lambda node: node.map("users", type=int).get(42),
        lambda node: node.ormap("carts").get(42),
        lambda node: TOKEN in node.presence("room"),
        lambda node: node.mine("nightly"),
        lambda node: node.erase("users", None),
    ],
)
def test_misleading_call_raises_with_a_remedy(node, trap):
    with pytest.raises(TypeError, match="try: "):
        trap(node)


@pytest.mark.needs_packages("pydantic")
def test_handle_equals_its_value(node):
    assert node.counter("three") == 3 == node.counter("three")
    assert node.counter("three") == Decimal(3)
    assert node.flag("disabled") == 0
    assert node.register("off", type=bool) == 0


@pytest.mark.parametrize("attribute", ["config", "services", "keys"])
def test_parts_of_a_node_cannot_be_assigned(node, attribute):
    for each in (node, Node(Config())):
        with pytest.raises(AttributeError):
            setattr(each, attribute, None)


def test_rate_of_a_limiter_cannot_be_assigned(node):
    limiter = node.limiter("logins", rate=100, per=60)
    with pytest.raises(AttributeError):
        limiter.rate = 1
    assert (limiter.rate, limiter.per) == (100, 60)


def test_failed_inner_batch_fails_the_outer_batch(node):
    def transfer():
        with node.batch():
            node.counter("purse").increment()
            with suppress(KeyError), node.batch():
                node.counter("savings").decrement()
                raise KeyError

    with pytest.raises(CrdtError, match="a batch inside it has failed"):
        transfer()
    assert node.counter("purse").value == node.counter("savings").value == 0
    node.counter("purse").increment()


def test_right_results_do_not_raise(node):
    counter = node.counter("three")
    assert counter != 4
    assert counter == mock.ANY
    assert int(counter) == 3
    assert node.map("users").get(43) is None
    assert node.map("users").get((4, 2)) is None
    assert "x" * 100_000 not in node.set("revoked")


def test_nested_patches_restore_the_tags(node):
    with mock.patch.object(node, "tags", {"role": "db"}):
        with mock.patch.object(node, "tags", {}):
            node.tags = {"zone": "a"}
        assert dict(node.tags) == {"role": "db"}
    assert dict(node.tags) == {"role": "web"}


def test_patches_restore_the_attributes_of_a_client():
    client = Client("unix:a")
    with mock.patch.multiple(client, agent="unix:b", timeout=1):
        assert (client.agent, client.timeout) == ("unix:b", 1)
    assert client.agent == "unix:a"
    assert client.timeout is DEFAULT_TIMEOUT


async def test_memoized_hit_does_not_end_a_batch():
    async with Node(Config(name="prices", bind="127.0.0.1:0")) as node:

        @node.cache("prices").memoize(ttl=60)
        async def price():
            return 3

        await price()
        with node.batch():
            for _ in range(20):
                node.counter("total").increment(await price())
        assert node.counter("total").value == 60


def test_durations_accept_days():
    assert duration_seconds("1.5d") == 36 * 3600


@pytest.mark.parametrize(
    ("variable", "join", "is_reported"),
    [("SEEDS", ["127.0.0.1:1"], False), ("SEEDS", [], True), ("JION", ["127.0.0.1:1"], True)],
)
def test_foreign_variable_is_accepted_only_if_its_setting_is_given(
    variable, join, is_reported, caplog
):
    check_variable_names({f"COTERIE_{variable}": "a"}, Config(join=join))
    assert ("is not a setting" in caplog.text) is is_reported


def default_name(hostname):
    with mock.patch.object(socket, "gethostname", return_value=hostname):
        return Config().name


def test_long_host_names_give_distinct_default_names():
    names = list(map(default_name, ["h" * 64, "h" * 64 + "1", "h" * 64 + "2", "h" + "é" * 100]))
    assert names[0] == "h" * 64
    assert len(set(names)) == 4
