"""Configured services and checks, together with earlier settings and run-time registrations."""

from datetime import date
from itertools import permutations

import pytest

from coterie import Node
from coterie.node.configuration import service_definitions as definitions
from coterie.node.discovery import registry
from coterie.node.errors import ConfigError
from tests.node.trio_nodes import config

TTL = {"ttl": "1h"}


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(definitions, "MAX_INSTANCES", 3)
    monkeypatch.setattr(definitions, "MAX_CHECKS", 2)
    for module in (definitions, registry):
        monkeypatch.setattr(module, "MAX_CHECKS_PER_MEMBER", 2)


def settings(host="", **services):
    """Return settings in which each letter of an argument is the id of a check."""
    tables = {name: {"check": [TTL | {"id": id_} for id_ in ids]} for name, ids in services.items()}
    return {"services": tables, "checks": dict.fromkeys(host, TTL)}


def layout(node):
    """Return the registrations of `node` in the form of the arguments of `settings`."""
    owners = {instance.id: instance.checks for instance in node.services.own()}
    owners["host"] = node.services.own_machine_checks()
    return {name: "".join(check.id for check in checks) for name, checks in owners.items()}


async def test_check_ids_move_between_services_and_the_host():
    async with Node(config("a")) as node:
        for ids in [*permutations("xyz"), ("x", "", "yz"), ("x", "vw", "")]:
            wanted = dict(zip(("host", "blue", "green"), ids, strict=True))
            node.services.follow_settings(**settings(**wanted))
            assert layout(node) == wanted
            assert {node.services.with_check(id_) for id_ in wanted["blue"]} <= {"blue"}


@pytest.mark.parametrize(
    ("wanted", "survivors"),
    [
        ({"web": "a"}, {"host": "h"}),
        ({"host": "a"}, {"host": "ha"}),
        ({"web": "h"}, {"host": "", "api": "a"}),
        ({"web": "xy"}, {"host": "h"}),
        ({"host": "xy"}, {"api": "a"}),
        ({"one": "", "two": "", "three": ""}, {"host": "h"}),
    ],
)
async def test_conflict_refuses_a_reload_but_not_a_start(tmp_path, caplog, wanted, survivors):
    async with Node(config("a", data_dir=tmp_path, **settings(old=""))) as node:
        node.services.register("api", check=TTL | {"id": "a"})
        node.services.add_check(None, TTL | {"id": "h"})
        with pytest.raises(ConfigError):
            node.services.follow_settings(**settings(**wanted))
        assert layout(node) == {"old": "", "api": "a", "host": "h"}
    async with Node(config("a", data_dir=tmp_path, **settings(**wanted))) as node:
        assert layout(node) == wanted | survivors
    assert caplog.text.count("conflicts with the settings") == 1


def test_config_rejects_checks_that_cannot_be_registered():
    with pytest.raises(ConfigError, match="at most 2 checks, got 3"):
        config("a", **settings(blue="xy", green="z"))
    with pytest.raises(ConfigError, match="date cannot be serialized"):
        config("a", checks={"x": TTL | {"body": date(2020, 1, 1)}})
