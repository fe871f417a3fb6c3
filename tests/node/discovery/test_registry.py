"""`node.services`: registration, and lookup from other members."""

import asyncio

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import OverLimit
from coterie.node import NodeClosed
from coterie.node.configuration import service_definitions as definitions
from coterie.node.discovery import registry
from tests.node.trio_nodes import config, until_seen
from tests.waiting import eventually


async def test_registered_service_is_visible_at_another_member():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await eventually(lambda: a.converged() and b.converged())
        registered = a.services.register(
            "web",
            id="web/1:a",
            port=80,
            address="::1",
            tags=["x", "y", "x"],
            meta={"k": ""},
            weight=3,
        )
        assert a.services.instances("web") == a.services.own() == [registered]
        (found,) = await until_seen(b, "web", status="passing")
        assert (found.id, found.name, found.member.name) == ("web/1:a", "web", "a")
        assert (found.address, found.port, found.weight) == ("::1", 80, 3)
        assert (found.tags, found.meta, found.checks) == (("x", "y"), {"k": ""}, ())
        assert b.services.names() == {"web": ("x", "y")}
        assert b.services.healthy("web", ["x", "y"]) == b.services.healthy("web", "x") == [found]
        assert b.services.healthy("web", "z") == b.services.healthy("other") == []
        assert b.services.own() == []
        assert b.pick("web").id == found.id
        assert b.pick("other") is None
        a.services.maintenance("web/1:a", "an update")
        await until_seen(b, "web", status="critical")
        assert b.pick("web") is None
        a.services.maintenance("web/1:a", None)
        await until_seen(b, "web", status="passing")
        with pytest.raises(KeyError, match="registered at 'a'"):
            b.services.deregister("web/1:a")
        a.services.deregister("web/1:a")
        with pytest.raises(KeyError, match="no member has it"):
            a.services.deregister("web/1:a")
        await eventually(lambda: b.services.names() == {})


async def test_service_names_are_case_insensitive():
    async with Node(config("a")) as a:
        changes = a.services.watch("WEB")
        assert await anext(changes) == []
        a.services.register("web", id="1", port=81, tags=["y"])
        a.services.register("Web", id="2", port=82, tags=["x"])
        with trio.fail_after(10):
            while len(found := await anext(changes)) < 2:
                pass
        assert [(each.name, each.port) for each in found] == [("web", 81), ("Web", 82)]
        assert a.services.instances("web") == a.services.instances("Web") == found
        # Each instance is listed only once.
        assert a.services.instances() == found
        assert a.services.names() == {"Web": ("x", "y")}
        assert len(a.services.healthy("wEB")) == 2
        assert a.pick("WEB") is not None
        # Both instances now use the same spelling.
        a.services.register("web", id="2", port=82)
        assert a.services.names() == {"web": ("y",)}
        a.services.deregister("1")
        a.services.deregister("2")
        assert a.services.names() == {}
        assert a.services.instances("web") == []


async def test_workers_of_a_server_merge_into_the_healthiest_instance():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await eventually(lambda: a.converged() and b.converged())
        for node in (a, b):
            node.services.register("web", port=80, check={"ttl": "1m"})
            # Instances without a port are never merged.
            node.services.register("batch")
        await eventually(lambda: len(a.services.instances("batch")) == 2)
        b.services.report("service:web", "passing")
        (found,) = await until_seen(a, "web", status="passing")
        assert found.member.name == "b"
        assert a.services.own()[1].status == "critical"
        b.services.deregister("web")
        (found,) = await until_seen(a, "web", status="critical")
        assert found.member.name == "a"


async def test_ttl_check_follows_reports_and_expires_without_them():
    async with Node(config("a")) as a:
        a.services.register("web", check={"ttl": "300ms", "status": "passing"})
        assert a.services.own()[0].status == "passing"
        (late,) = await until_seen(a, "web", status="critical")
        assert late.checks[0].output == "no report within 0.3 s"
        a.services.report("service:web", "warning", "slow")
        assert a.services.own()[0].checks[0].output == "slow"
        assert a.services.healthy("web")
        assert a.services.register("web", check={"ttl": "1h"}).status == "warning"
        assert a.services.add_check("web", {"ttl": "1h"}) == "service:web:1"
        assert a.services.own()[0].status == "critical"
        a.services.remove_check("service:web:1")
        assert a.services.own()[0].status == "warning"
        for invalid in ("service:web:1", "nothing"):
            with pytest.raises(KeyError, match="no check"):
                a.services.report(invalid, "passing")


async def test_service_name_that_is_invalid_in_dns_is_logged(caplog):
    caplog.set_level("INFO", "coterie")
    async with Node(config("a")) as a:
        for name in (
            "web",
            "under_score",
            "com.example.web",
            "a b",
            "-a-",
            "\xfc",
            "a..b",
            "x" * 64,
        ):
            a.services.register(name)
    logged = [record.args[0] for record in caplog.records if "DNS" in record.getMessage()]
    assert logged == ["a b", "-a-", "\xfc", "a..b", "x" * 64]


async def test_output_updates_are_rate_limited_unless_the_status_changes():
    async with Node(config("a")) as a:
        a.services.register("web", check={"ttl": "1h", "status": "passing"})

        def shown(output):
            a.services.report("service:web", "passing", output)
            return a.services.own()[0].checks[0].output

        outputs = [shown(f"{number} wait") for number in range(5)]
        assert outputs == ["0 wait", "1 wait", "2 wait", "2 wait", "2 wait"]
        a.services.report("service:web", "warning", "9 wait")
        assert a.services.own()[0].checks[0].output == "9 wait"


@pytest.mark.parametrize(
    ("invalid", "why"),
    [
        ({"name": ""}, "empty"),
        ({"name": "a\nb"}, "control"),
        ({"name": "x" * 256}, "255 bytes"),
        ({"port": 65536}, "to 65535"),
        ({"port": "80"}, "number"),
        ({"address": "http://10.0.0.1"}, "invalid service address"),
        ({"address": "10.0.0.1:80"}, "as `port`"),
        ({"tags": 1}, "list of strings"),
        ({"tags": ["x" * 4000] * 2 + [str(n) + "x" * 4000 for n in range(4)]}, "characters"),
        ({"meta": {"a": 1}}, "string"),
        ({"weight": 0}, "weight"),
        ({"check": "http://x"}, "table"),
    ],
)
async def test_invalid_registration_is_rejected_and_changes_nothing(invalid, why):
    async with Node(config("a")) as a:
        with pytest.raises((ValueError, TypeError), match=why):
            a.services.register(**{"name": "web"} | invalid)
        assert a.services.own() == []


async def test_instances_and_checks_per_member_are_limited(monkeypatch):
    monkeypatch.setattr(definitions, "MAX_INSTANCES", 3)
    monkeypatch.setattr(registry, "MAX_CHECKS_PER_MEMBER", 2)
    async with Node(config("a")) as a:
        for number in range(3):
            a.services.register(f"web-{number}")
        with pytest.raises(OverLimit, match="3 services"):
            a.services.register("web-3")
        a.services.register("web-0", check=[{"ttl": "1m"}, {"ttl": "2m"}])
        a.services.register("web-0", check=[{"ttl": "1m"}, {"ttl": "2m"}])
        with pytest.raises(OverLimit, match="2 checks"):
            a.services.register("web-1", check={"ttl": "1m"})
        with pytest.raises(OverLimit, match="limit is reached"):
            a.services.add_check("web-1", {"ttl": "1m"})
        replacement = {"id": "service:web-0:1", "ttl": "3m"}
        assert a.services.add_check("web-0", replacement) == "service:web-0:1"


async def test_services_survive_a_restart_with_a_data_directory(tmp_path):
    async with Node(config("a", data_dir=tmp_path)) as a:
        a.services.register("web", port=80, check={"ttl": "1h"})
        a.services.register("run", port=81, check={"command": "true"})
        a.services.report("service:web", "passing", "well")
    with pytest.raises(NodeClosed):
        a.services.register("web")
    async with Node(config("a", data_dir=tmp_path)) as a:
        run, web = a.services.own()
        assert (web.port, web.status, web.checks[0].output) == (80, "passing", "well")
        # The check has been restored.
        a.services.report("service:web", "warning")
        # A command check accepts reports until it is registered again.
        a.services.report("service:run", "passing")
        assert run.checks[0].kind == "command"


async def test_command_planted_in_a_record_is_never_run(tmp_path):
    async with Node(config("a", data_dir=tmp_path)) as a:
        a.services.register("web", check={"ttl": "1h"})
        record = a._runtime.peer.components.services.get("web")
        forged = record._replace(
            private_fields={"checks": [{"command": "id", "id": "service:web"}]}
        )
        a._runtime.peer.components.services.put("web", forged)
    async with Node(config("a", data_dir=tmp_path)) as a:
        assert a._runtime.checks.count == 0
        a.services.register("web", check={"command": "true"})
        await eventually(lambda: a.services.healthy("web"))


def test_asyncio_watch_sees_services_registered_from_threads():
    async def follow(api, other):
        seen = []
        async for instances in api.services.watch("web"):
            seen.append(len(instances))
            if len(instances) == 2:
                break
            name = f"web-{len(instances)}"
            await asyncio.to_thread(other.services.register, "web", id=name, port=80 + len(seen))
        return seen

    async def main():
        with BlockingNode(config("b")) as other:
            async with AsyncioNode(config("a", join=[str(other.address)])) as api:
                return await asyncio.wait_for(follow(api, other), 20)

    assert asyncio.run(main()) == [0, 1, 2]
