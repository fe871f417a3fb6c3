"""Errors for common mistakes, which must suggest the correct usage."""

import copy
import logging
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum

import pytest

from coterie import AsyncioNode, BlockingNode, Config, Node
from coterie.crdt import LWWMap, ORSet
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.configuration.service_definitions import parse_service
from coterie.node.errors import ConfigError, NodeError
from tests.node import trio_nodes
from tests.waiting import eventually


@pytest.mark.parametrize("kind", [BlockingNode, AsyncioNode, Node])
def test_node_constructor_requires_a_config(kind):
    with pytest.raises(TypeError) as caught:
        kind("shop")
    assert str(caught.value).endswith(f'; try: use {kind.__name__}(Config.local("shop"))')
    for invalid in (None, Config, {"name": "a"}):
        with pytest.raises(TypeError, match=r"takes a Config, .*; try: "):
            kind(invalid)


@pytest.mark.parametrize("make", [Config, lambda **given: Config.local("shop", **given)])
def test_misspelled_setting_suggests_the_correct_name(make):
    # Python raises `TypeError` for an unknown keyword argument, so this error must be one too.
    for error in (ConfigError, TypeError):
        with pytest.raises(error, match=r"^data_dri: .*; try: use data_dir$"):
            make(data_dri="a")
    with pytest.raises(TypeError, match=r"Config\.local"):
        Config("shop")
    config = make(name="a")
    assert copy.copy(config) == config


class Colour(Enum):
    RED = 1


@pytest.mark.parametrize(
    ("value", "instead"),
    [
        (datetime.now(UTC), "value.isoformat()"),
        (date(2026, 1, 1), "value.isoformat()"),
        (timedelta(1), "value.total_seconds()"),
        ({1, 2}, "sorted(value)"),
        (Decimal(1), "str(value)"),
        (Colour.RED, "value.value"),
        (2**70, "str(value)"),
    ],
)
def test_unsupported_value_suggests_a_conversion(value, instead):
    for stored in (value, [{"a": value}]):
        with pytest.raises((TypeError, ValueError)) as caught:
            LWWMap("r").put("k", stored)
        assert str(caught.value).endswith(f"; try: {instead}")
        assert eval(instead, {"value": value}) is not None
    for write in (lambda: LWWMap("r").put(7, 1), lambda: LWWMap("r").put("k", {7: 1})):
        with pytest.raises(TypeError, match=r"; try: str\(key\)$"):
            write()
    with pytest.raises(TypeError, match=r"; try: value.isoformat\(\)$"):
        ORSet("r").add(date(2026, 1, 1))


def test_settings_accept_any_letter_case_and_numeric_strings():
    config = Config(profile="WAN", log_format="Json", traces="On")
    assert (config.profile, config.log_format, config.traces) == ("wan", "json", True)
    settings = {"port": " 8080 ", "weight": "2", "check": {"ttl": "1m", "status": "Passing"}}
    service = parse_service(settings, "web")
    assert (service.record.port, service.record.weight, service.checks[0].status) == (
        8080,
        2,
        "passing",
    )
    for invalid in ("http", "80.5", "-1", "70000", ""):
        with pytest.raises(ConfigError, match="the port of a service must be a number"):
            Config(services={"web": {"port": invalid}})


@pytest.mark.parametrize(
    ("log_format", "line"),
    [
        (None, "coterie: {} has no settings\n"),
        ("%(levelname)s %(message)s", "WARNING coterie: {} has no settings\n"),
        ("%(name)s: %(message)s", "coterie: {} has no settings\n"),
    ],
)
def test_log_lines_name_coterie_in_any_log_format(tmp_path, log_format, line):
    (tmp_path / "agent.toml").write_text("# later\n")
    script = "import logging, sys; from coterie import Config; "
    script += f"logging.basicConfig(format={log_format!r}); " if log_format else ""
    command = [sys.executable, "-c", f"{script}Config.load(sys.argv[1])", tmp_path / "agent.toml"]
    logged = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert logged == line.format(tmp_path / "agent.toml")


async def test_unresponsive_join_address_is_logged(caplog, monkeypatch):
    monkeypatch.setattr("coterie.node.joins.JOIN_WARNING_SECONDS", 2.0)
    caplog.set_level(logging.WARNING, "coterie")
    async with (
        Node(trio_nodes.config("one")) as one,
        Node(trio_nodes.config("two")) as two,
    ):
        await one.join([str(two.address), "127.0.0.1:9"])
        await eventually(lambda: "no member answers" in caplog.text)
        await eventually(lambda: len(one.members()) == 2)
    logged = [each for each in caplog.messages if "no member answers" in each]
    assert [each.partition(";")[0] for each in logged] == ["no member answers at 127.0.0.1:9"]


async def test_invalid_keyring_call_changes_nothing():
    async with Node(Config(name="a", bind="127.0.0.1:0", secret=new_secret())) as node:
        before, keys = await node.keys.list(), node.keys
        for timeout in ("1", float("nan"), float("-inf")):
            with pytest.raises((TypeError, ValueError), match="number of seconds"):
                await keys.add(new_secret(), timeout=timeout)
            with pytest.raises((TypeError, ValueError), match="number of seconds"):
                await node.erase("carts", timeout=timeout)
        with pytest.raises(NodeError, match="non-empty str or bytes"):
            await keys.add("\ud800")
        with pytest.raises(TypeError, match="id must be a str"):
            await keys.remove(None)
        with pytest.raises(TypeError, match=r"try: call expel\(\*names"):
            await node.expel(["b"], secret=new_secret())
        assert await keys.list() == before
