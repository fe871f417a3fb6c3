"""The common traps warn at the caller's line, and ordinary habits of Python programs work."""

import socket
from datetime import date
from decimal import Decimal
from unittest import mock
from uuid import UUID

import pytest

from coterie import BlockingNode, Config, Node
from coterie.agent.client import DEFAULT_TIMEOUT, Client
from coterie.crdt import UsageWarning
from coterie.node.configuration.durations import duration_seconds
from coterie.node.configuration.loading import misspelled_variable_warnings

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
    ("trap", "result"),
    [
        (lambda node: bool(node.register("off")), True),
        (lambda node: bool(node.register("off", type=bool)), True),
        (lambda node: bool(node.mvregister("unset")), True),
        (lambda node: bool(node.bounded("sold out")), True),
        (lambda node: node.counter("three") == 3, False),
        (lambda node: node.counter("three") != 3.0, True),
        (lambda node: node.counter("three") == Decimal(3), False),
        (lambda node: (TOKEN, 7) in node.set("grants"), False),
        (lambda node: node.flag("disabled") == 0, False),
        (lambda node: node.register("off", type=bool) == 0, False),
        (lambda node: TOKEN in node.set("revoked"), False),
        (lambda node: node.set("revoked").isdisjoint([DAY]), True),
        (lambda node: len(node.set("revoked").difference([TOKEN])), 2),
        (lambda node: node.map("users").get(42), None),
        (lambda node: 42 in node.map("users", type=int), False),
        (lambda node: node.map("users", type=int).get(42), None),
        (lambda node: node.ormap("carts").get(42), None),
        (lambda node: TOKEN in node.presence("room"), False),
    ],
)
def test_trap_warns_at_its_line_and_keeps_its_result(node, trap, result):
    with pytest.warns(UsageWarning, match="try: ") as caught:
        assert trap(node) == result
    assert [(each.filename, each.lineno) for each in caught] == [
        (__file__, trap.__code__.co_firstlineno)
    ]


def test_right_results_do_not_warn(node):
    counter = node.counter("three")
    assert counter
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


def test_foreign_variable_is_accepted_only_if_its_setting_is_given():
    joining = Config(join=["127.0.0.1:1"])
    assert not misspelled_variable_warnings({"COTERIE_SEEDS": "a"}, joining)
    assert misspelled_variable_warnings({"COTERIE_SEEDS": "a"}, Config())
    assert misspelled_variable_warnings({"COTERIE_JION": "a"}, joining)


def default_name(hostname):
    with mock.patch.object(socket, "gethostname", return_value=hostname):
        return Config().name


def test_long_host_names_give_distinct_default_names():
    names = list(map(default_name, ["h" * 64, "h" * 64 + "1", "h" * 64 + "2", "h" + "é" * 100]))
    assert names[0] == "h" * 64
    assert len(set(names)) == 4
