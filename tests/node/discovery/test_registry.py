"""`node.services`: registrations, and what other members find."""

import asyncio

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import OverLimit
from coterie.node import NodeClosed
from coterie.node import service_definitions as definitions
from coterie.node.discovery import registry
from tests.node.test_node import config, until


async def until_seen(node, name, *, status):
    """The instances of a service, as soon as they have this status."""
    instances, changes = [], node.services.watch(name)
    with trio.fail_after(10):
        while {instance.status for instance in instances} != {status}:
            instances = await anext(changes)
    return instances


async def test_a_service_is_found_at_another_member_with_all_that_was_said_of_it():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until(lambda: a.converged() and b.converged())
        made = a.services.register(
            "web",
            id="web/1:a",
            port=80,
            address="::1",
            tags=["x", "y", "x"],
            meta={"k": ""},
            weight=3,
        )
        assert a.services.instances("web") == a.services.own() == [made]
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
        await until(lambda: b.services.names() == {})


async def test_a_service_is_one_in_any_letter_case():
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
        assert a.services.instances() == found  # each once
        assert a.services.names() == {"Web": ("x", "y")}
        assert len(a.services.healthy("wEB")) == 2
        assert a.pick("WEB") is not None
        a.services.register("web", id="2", port=82)  # spelled as the other one now
        assert a.services.names() == {"web": ("y",)}
        a.services.deregister("1")
        a.services.deregister("2")
        assert a.services.names() == {}
        assert a.services.instances("web") == []


async def test_workers_of_one_server_are_one_instance_while_one_of_them_is_healthy():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until(lambda: a.converged() and b.converged())
        for node in (a, b):
            node.services.register("web", port=80, check={"ttl": "1m"})
            node.services.register("batch")  # without a port, each is one of its own
        await until(lambda: len(a.services.instances("batch")) == 2)
        b.services.report("service:web", "passing")
        (found,) = await until_seen(a, "web", status="passing")
        assert found.member.name == "b"
        assert a.services.own()[1].status == "critical"
        b.services.deregister("web")
        (found,) = await until_seen(a, "web", status="critical")
        assert found.member.name == "a"


async def test_reports_change_the_state_of_a_check_until_they_stop():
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
        for wrong in ("service:web:1", "nothing"):
            with pytest.raises(KeyError, match="no check"):
                a.services.report(wrong, "passing")


async def test_a_name_that_programs_cannot_ask_dns_for_is_told(caplog):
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
    told = [record.args[0] for record in caplog.records if "DNS" in record.getMessage()]
    assert told == ["a b", "-a-", "\xfc", "a..b", "x" * 64]


async def test_what_a_program_reports_is_shown_unless_it_is_too_much():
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
    ("wrong", "why"),
    [
        ({"name": ""}, "empty"),
        ({"name": "a\nb"}, "control"),
        ({"name": "x" * 256}, "255 bytes"),
        ({"port": 65536}, "to 65535"),
        ({"port": "80"}, "number"),
        ({"address": "http://10.0.0.1"}, "no address"),
        ({"address": "10.0.0.1:80"}, "as `port`"),
        ({"tags": "v1"}, "list of texts"),
        ({"tags": ["x" * 4000] * 2 + [str(n) + "x" * 4000 for n in range(4)]}, "characters"),
        ({"meta": {"a": 1}}, "text"),
        ({"weight": 0}, "weight"),
        ({"check": "http://x"}, "table"),
    ],
)
async def test_what_cannot_be_registered_is_refused_and_changes_nothing(wrong, why):
    async with Node(config("a")) as a:
        with pytest.raises((ValueError, TypeError), match=why):
            a.services.register(**{"name": "web"} | wrong)
        assert a.services.own() == []


async def test_a_program_can_register_only_so_many(monkeypatch):
    monkeypatch.setattr(definitions, "INSTANCES_MAX", 3)
    monkeypatch.setattr(registry, "CHECKS_MAX", 2)
    async with Node(config("a")) as a:
        for number in range(3):
            a.services.register(f"web-{number}")
        with pytest.raises(OverLimit, match="3 services"):
            a.services.register("web-3")
        a.services.register("web-0", check=[{"ttl": "1m"}, {"ttl": "2m"}])
        a.services.register("web-0", check=[{"ttl": "1m"}, {"ttl": "2m"}])
        with pytest.raises(OverLimit, match="2 checks"):
            a.services.register("web-1", check={"ttl": "1m"})
        with pytest.raises(OverLimit, match="room"):
            a.services.add_check("web-1", {"ttl": "1m"})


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
        a.services.report("service:web", "warning")  # the check is there
        a.services.report("service:run", "passing")  # for a while, until the command is set again
        assert run.checks[0].kind == "command"


async def test_a_command_that_another_member_wrote_is_never_run(tmp_path):
    async with Node(config("a", data_dir=tmp_path)) as a:
        a.services.register("web", check={"ttl": "1h"})
        record = a._runtime.peer.services.get("web")
        forged = record._replace(rest={"checks": [{"command": "id", "id": "service:web"}]})
        a._runtime.peer.services.put("web", forged)
    async with Node(config("a", data_dir=tmp_path)) as a:
        assert a._runtime.checks.number == 0
        a.services.register("web", check={"command": "true"})
        await until(lambda: a.services.healthy("web"))


def test_an_asyncio_program_follows_a_service_that_threads_register():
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
