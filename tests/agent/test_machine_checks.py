"""Tests of host-level checks, which affect all of a member's services in every API."""

import json

import dns.message
import dns.rcode
import pytest
import trio

from coterie import Config, Node
from coterie.agent.access import tokens
from coterie.crdt import OverLimit
from coterie.node import ConfigError, internal_api
from coterie.node.configuration import service_definitions as definitions
from tests.agent.listeners import discovery_agent
from tests.node.trio_nodes import config, until_seen
from tests.waiting import eventually

DISK = {"id": "disk", "ttl": "1h"}
PASSING = {"status": "passing"}


async def test_critical_host_check_affects_only_its_members_services():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        for node in (a, b):
            node.services.register("web", port=80 if node is a else 81)
        a.services.register("db", check={"ttl": "1h", **PASSING})
        await until_seen(b, "db", status="passing")
        assert a.services.add_check(None, DISK | PASSING) == "disk"
        a.services.report("disk", "critical", "full")
        (db,) = await until_seen(b, "db", status="critical")
        assert [(each.id, each.output) for each in db.machine_checks] == [("disk", "full")]
        assert [each.status for each in db.checks] == ["passing"]
        assert [each.port for each in b.services.healthy("web")] == [81]
        assert b.pick("db") is None
        assert b.services.machine_checks() == {"a": db.machine_checks}
        assert b.services.own_machine_checks() == ()
        a.services.register("later")
        assert a.services.healthy("later") == []
        a.services.report("disk", "warning")
        await until_seen(b, "db", status="warning")
        a.services.remove_check("disk")
        await until_seen(b, "db", status="passing")
        assert b.services.machine_checks() == {}


async def test_host_maintenance_preserves_service_maintenance():
    async with Node(config("a")) as a:
        for name in ("web", "db"):
            a.services.register(name)
        a.services.maintenance("db", "new indexes")
        a.services.maintenance(None, "new disks")
        assert a.services.healthy("web") == []
        a.services.maintenance(None, None)
        assert [each.id for each in a.services.own() if each.healthy] == ["web"]


async def test_host_record_is_not_exposed_as_service():
    async with Node(config("a")) as a:
        a.services.add_check(None, DISK)
        assert a.services.names() == {}
        assert a.services.own() == a.services.instances() == a.services.instances("") == []
        for call in (a.services.deregister, a.services.one, a.services.maintenance):
            with pytest.raises(KeyError, match="no service with the id ''"):
                call("")


async def test_restart_keeps_check_states_and_drops_unconfigured_checks(tmp_path):
    settings = {"queue": DISK | PASSING, "disk": {"command": "true", "interval": "1s"}}
    async with Node(config("a", data_dir=tmp_path, checks=settings)) as a:
        a.services.add_check(None, {"name": "backup", "ttl": "1h"})
        for check, status in (("queue", "warning"), ("backup", "passing")):
            a.services.report(check, status, "well")
        await until_status(a, "disk", "passing")
    left = {"disk": {"command": "false", "interval": "1s"}}
    async with Node(config("a", data_dir=tmp_path, checks=left)) as a:
        states = {each.id: (each.status, each.output) for each in a.services.own_machine_checks()}
        assert states == {"backup": ("passing", "well"), "disk": ("passing", "")}
        await until_status(a, "disk", "warning")


async def until_status(node, check, status):
    async def holds():
        return any(
            (each.id, each.status) == (check, status) for each in node.services.own_machine_checks()
        )

    await eventually(holds)


async def test_reload_adds_replaces_and_removes_checks():
    async with Node(config("a", checks={"one": {"ttl": "1h"}, "two": {"ttl": "1h"}})) as a:
        a.services.report("two", "passing")
        internal_api.change_settings(a, {"checks": {"two": {"ttl": "2h"}, "three": {"ttl": "1h"}}})
        found = [(each.id, each.status) for each in a.services.own_machine_checks()]
        assert found == [("two", "passing"), ("three", "critical")]
        service = {"web": {"check": {"id": "two", "ttl": "1h"}}}
        internal_api.change_settings(a, {"checks": {"three": {"ttl": "1h"}}, "services": service})
        assert [each.id for each in a.services.own()[0].checks] == ["two"]
        internal_api.change_settings(a, {"checks": {"two": {"ttl": "1h"}}, "services": {"web": {}}})
        assert [each.id for each in a.services.own_machine_checks()] == ["two"]
        internal_api.change_settings(a, {"checks": {}})
        assert a.services.own_machine_checks() == ()
        assert a._runtime.checks.count == 0


async def test_host_check_count_is_limited(monkeypatch):
    monkeypatch.setattr(definitions, "MAX_CHECKS", 2)
    async with Node(config("a", checks={"one": {"ttl": "1h"}})) as a:
        a.services.add_check(None, {"name": "two", "ttl": "1h"})
        with pytest.raises(OverLimit):
            a.services.add_check(None, {"name": "three", "ttl": "1h"})
        with pytest.raises(ConfigError, match="there are 3"):
            internal_api.change_settings(
                a, {"checks": {"one": {"ttl": "1h"}, "four": {"ttl": "1h"}}}
            )


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"checks": []}, "not a table"),
        ({"checks": {"disk": {"ttl": "soon"}}}, "disk: 'soon' is not a valid duration"),
        ({"checks": {"disk": "df"}}, "disk: a check must be a table"),
        ({"checks": {"": {"ttl": "1m"}}}, "empty"),
        ({"checks": {f"{n}": {"ttl": "1m"} for n in range(definitions.MAX_CHECKS + 1)}}, "more"),
        ({"checks": {"a": DISK}, "services": {"web": {"check": {**DISK, "id": "a"}}}}, "to 'web'"),
    ],
)
def test_invalid_check_settings_are_rejected(settings, why):
    with pytest.raises(ConfigError, match=why) as error:
        Config(**settings)
    assert error.value.field == "checks"


async def test_consul_api_registers_host_level_checks():
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", {"Name": "web", "Port": 80})
        body = {"Name": "disk usage", "TTL": "1h", "Notes": "of /"}
        await agent.put("agent/check/register", body)
        (check,) = (await agent.get("agent/checks")).values()
        assert (check["CheckID"], check["Name"], check["Notes"]) == ("disk usage",) * 2 + ("of /",)
        assert (check["ServiceID"], check["ServiceName"], check["Status"]) == ("", "", "critical")

        async def ids(path):
            return [each["CheckID"] for each in await agent.get(path)]

        assert await ids("health/node/a") == ["serfHealth", "disk usage"]
        assert await ids("health/state/critical") == ["disk usage"]
        assert await ids("health/checks/web") == []
        (entry,) = await agent.get("health/service/web")
        assert [each["CheckID"] for each in entry["Checks"]] == ["serfHealth", "disk usage"]
        assert await agent.get("health/service/web?passing") == []
        assert (await agent.http_request("GET", "agent/health/service/name/web")).status == 503
        assert await dns_rcode(agent, "web.service.consul") == dns.rcode.NXDOMAIN

        first = await agent.http_request("GET", "health/service/web?passing")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.put, "agent/check/pass/disk%20usage?note=61%25")
            with trio.fail_after(10):
                query = f"health/service/web?passing&index={first.index}&wait=1m"
                (entry,) = (await agent.http_request("GET", query)).value
        assert entry["Checks"][1]["Output"] == "61%"
        assert await dns_rcode(agent, "web.service.consul") == dns.rcode.NOERROR
        await agent.put("agent/check/deregister/disk%20usage")
        assert await agent.get("agent/checks") == {}


async def dns_rcode(agent, name):
    """Return the response code for an A query for `name`."""
    query = dns.message.make_query(name, "A")
    sock = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
    with sock, trio.fail_after(30):
        await sock.connect(tuple(agent.dns))
        await sock.send(query.to_wire())
        return dns.message.from_wire(await sock.recv(4096)).rcode()


async def test_node_maintenance_appears_as_host_check():
    async with discovery_agent() as agent:
        await agent.put("agent/maintenance?enable=true&reason=new+disks")
        await agent.put("agent/service/register", {"Name": "web"})
        (check,) = (await agent.get("agent/checks")).values()
        assert (check["CheckID"], check["Notes"]) == ("_node_maintenance", "new disks")
        assert await agent.get("health/service/web?passing") == []
        reply = await agent.http_request("GET", "agent/health/service/name/web?format=text")
        assert (reply.status, reply.body) == (503, b"maintenance")
        await agent.put("agent/maintenance?enable=false")
        assert await agent.get("agent/checks") == {}
        assert len(await agent.get("health/service/web?passing")) == 1


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"TTL": "1m"}, 400, "Missing check name"),
        ({"Name": "x"}, 400, "must have one of the options"),
        ({"Name": "x", "Args": ["true"]}, 400, "command"),
        ({"Name": "x", "TTL": "1m", "ServiceID": "none"}, 404, "Unknown service ID"),
    ],
)
async def test_invalid_check_registration_is_rejected(body, status, text):
    async with discovery_agent() as agent:
        reply = await agent.http_request("PUT", "agent/check/register", json.dumps(body))
        assert (reply.status, text in reply.body.decode()) == (status, True), reply
        assert await agent.get("agent/checks") == {}


async def test_prefixed_token_cannot_modify_host_checks(tmp_path):
    issued = {
        "all": tokens.generate_token("write"),
        "web": tokens.generate_token("write", prefix="web"),
    }
    (tmp_path / "tokens").write_text("\n".join(token.line() for _, token in issued.values()))
    body = json.dumps({"Name": "disk", "TTL": "1m"})
    async with discovery_agent(http_tokens=tmp_path / "tokens") as agent:
        for name, status in (("web", 403), ("all", 200)):
            token = {"X-Consul-Token": issued[name][0]}
            reply = await agent.http_request("PUT", "agent/check/register", body, token)
            assert reply.status == status
        web = {"X-Consul-Token": issued["web"][0]}
        for path in ("check/fail/disk", "check/deregister/disk", "maintenance?enable=true"):
            assert (await agent.http_request("PUT", f"agent/{path}", "", web)).status == 403
