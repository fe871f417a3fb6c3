"""Tests of the Consul HTTP API from a client's point of view."""

import json
from base64 import b64decode
from contextlib import AsyncExitStack
from email.utils import parsedate_to_datetime
from functools import partial
from math import dist

import pytest
import trio

from coterie import Config, Node
from coterie.agent.access import tokens
from coterie.agent.consul import application
from coterie.agent.consul.blocking_queries import ChangeTracker, ResponseCache, Result
from coterie.node.configuration.service_definitions import MAX_CHECKS
from tests.agent.clusters import UNUSED_ADDRESS
from tests.agent.listeners import count_blocked_queries, discovery_agent, read_response
from tests.waiting import eventually

WEB = {"Name": "web", "ID": "web/1", "Port": 80, "Tags": ["x", "y"], "Meta": {"zone": "eu"}}
CROSS_SITE_NAVIGATION = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
TTL = {"Check": {"TTL": "60s", "Status": "passing"}}


def without_indexes(row):
    """Return `row` without the index fields, which vary between responses."""
    return {key: value for key, value in row.items() if key not in ("CreateIndex", "ModifyIndex")}


async def test_registered_service_appears_in_every_listing():
    async with discovery_agent(tags={"rack": "7"}) as agent:
        await agent.put("agent/service/register", WEB | TTL | {"Weights": {"Passing": 5}})

        async def get(path):
            return json.loads(
                (await agent.http_request("GET", path)).body, object_hook=without_indexes
            )

        (entry,) = await get("health/service/web?passing")
        assert entry["Node"]["Node"] == "a"
        assert entry["Node"]["Meta"] == {"rack": "7"}
        assert entry["Service"].items() >= {
            "ID": "web/1",
            "Service": "web",
            "Tags": ["x", "y"],
            "Address": "127.0.0.1",
            "Port": 80,
            "Meta": {"zone": "eu"},
            "Weights": {"Passing": 5, "Warning": 1},
        }.items()  # fmt: skip
        alive, check = entry["Checks"]
        assert (alive["CheckID"], alive["Status"], alive["ServiceID"]) == (
            "serfHealth",
            "passing",
            "",
        )
        assert (check["CheckID"], check["Status"]) == ("service:web/1", "passing")
        assert (check["ServiceID"], check["ServiceName"]) == ("web/1", "web")
        assert await get("health/checks/web") == [check]
        assert await get("health/state/any") == [alive, check]
        assert await get("health/state/critical") == []
        assert await get("health/node/a") == [alive, check]
        (row,) = await get("catalog/service/web")
        assert (row["Node"], row["ID"]) == ("a", entry["Node"]["ID"])
        assert (row["ServiceID"], row["ServiceAddress"], row["ServicePort"]) == (
            "web/1",
            "127.0.0.1",
            80,
        )
        assert await get("catalog/services") == {"web": ["x", "y"]}
        assert await get("catalog/services?node-meta=rack:8") == {}
        assert await get("catalog/nodes") == [entry["Node"]]
        of_node = await get("catalog/node/a")
        assert of_node == {"Node": entry["Node"], "Services": {"web/1": entry["Service"]}}
        assert await get("catalog/node/nobody") is None
        own = entry["Service"] | {"Datacenter": "dc1"}
        assert await get("agent/services") == {"web/1": own}
        reply = await agent.http_request("GET", "agent/service/web/1")
        has_hash = own | {"ContentHash": reply.headers["x-consul-contenthash"]}
        assert without_indexes(reply.value) == has_hash
        assert await get("agent/checks") == {"service:web/1": check}
        assert await get("catalog/datacenters") == ["dc1"]
        assert await get("status/leader") == str(agent.node.address)
        assert await get("status/peers") == [str(agent.node.address)]
        me = await get("agent/self")
        assert me["Config"]["Datacenter"] == "dc1"
        assert me["Config"]["NodeName"] == me["Member"]["Name"] == "a"
        assert await get("agent/members") == [me["Member"]]
        assert (await get("agent/host"))["Host"]["hostname"]
        ((coordinate,),) = ((await get("coordinate/nodes")),)
        assert coordinate["Node"] == "a"
        assert await get("coordinate/node/A") == [coordinate]
        assert (await agent.http_request("GET", "coordinate/node/b")).status == 404


async def test_coordinates_reproduce_rtt_between_other_members():
    """The distance is computed with the formula that Consul clients use."""

    def distance(one, other):
        between = dist(one["Vec"], other["Vec"]) + one["Height"] + other["Height"]
        adjusted = between + one["Adjustment"] + other["Adjustment"]
        return adjusted if adjusted > 0 else between

    async with discovery_agent() as a, AsyncExitStack() as stack:
        for name in ("b", "c"):
            await stack.enter_async_context(discovery_agent(name=name, join=[str(a.node.address)]))

        async def agrees():
            """Compare both estimates. A probe between the two reads can make them differ."""
            known = {row["Node"]: row["Coord"] for row in await a.get("coordinate/nodes")}
            if known.keys() != {"a", "b", "c"}:
                return False
            return distance(known["b"], known["c"]) == a.node.rtt("b", "c")

        await eventually(agrees)


async def test_health_endpoint_filters_by_tag_status_and_expression():
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", WEB | {"ID": "1"})
        failing = {"Checks": [{"TTL": "60s"}], "Tags": ["x"], "ID": "2", "Port": 81}
        await agent.put("agent/service/register", WEB | failing)

        async def ids(query):
            return [each["Service"]["ID"] for each in await agent.get(f"health/service/web{query}")]

        assert await ids("") == ["1", "2"]
        assert await ids("?passing") == await ids("?passing=1") == ["1"]
        assert await ids("?passing=") == await ids("?passing=T") == ["1"]
        assert await ids("?passing=false") == await ids("?passing=0") == ["1", "2"]
        assert await ids("?tag=x&tag=y") == await ids("?tag=X&tag=Y") == ["1"]
        assert await ids("?filter=Checks.Status%20!=%20passing") == ["2"]
        assert await ids("?filter=Service.Port==80&stale&cached&ns=default") == ["1"]
        assert await ids("?filter=Service.Connect.Native==false") == ["1", "2"]
        assert await ids("?near=_agent") == ["1", "2"]
        rows = await agent.get('agent/services?filter="y"+in+Tags')
        assert list(rows) == ["1"]
        for wrong in ("Service.Port", "Service.Prt==80", "Service.Port==x", "(", "a==b"):
            reply = await agent.http_request("GET", f"health/service/web?filter={wrong}")
            assert reply.status == 400, wrong
            assert b"filter" in reply.body


async def test_service_lookup_is_case_insensitive():
    async with discovery_agent() as agent:
        first = await agent.http_request("GET", "health/service/ORDERSERVICE")
        assert first.value == []
        results = []

        async def wait():
            path = f"health/service/ORDERSERVICE?index={first.index}&wait=60s"
            results.append(await agent.get(path))

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await eventually(count_blocked_queries)
                agent.node.services.register("OrderService", check={"ttl": "60s"})
        assert [entry["Service"]["Service"] for entry in results[0]] == ["OrderService"]
        for path in ("catalog/service/orderservice", "health/checks/orderService"):
            assert len(await agent.get(path)) == 1
        agent.node.services.register("orderservice", id="2")
        for path in ("catalog/service/orderservice", "catalog/service/OrderService"):
            assert [row["ServiceID"] for row in await agent.get(path)] == ["2", "OrderService"]
        assert await agent.get("catalog/services") == {"OrderService": []}


async def test_near_parameter_sorts_instances_by_rtt(monkeypatch):
    async with discovery_agent() as a, discovery_agent(name="b", join=[str(a.node.address)]) as b:
        a.node.services.register("web", port=1)
        b.node.services.register("web", port=2)

        async def both():
            return len(await a.get("catalog/service/web")) == 2

        await eventually(both)
        apart = {("a", "b"): 0.2, ("a", "a"): 0.0, ("b", "a"): 0.2, ("b", "b"): 0.0}
        monkeypatch.setattr(a.node, "rtt", lambda one, other: apart[one, other], raising=False)
        for near in ("a", "b"):
            rows = await a.get(f"health/service/web?near={near}")
            assert [row["Node"]["Node"] for row in rows] == sorted("ab", reverse=near == "b")


async def test_blocking_query_returns_when_response_changes():
    async with discovery_agent() as agent, trio.open_nursery() as nursery:
        await agent.put("agent/service/register", WEB | TTL)
        first = await agent.http_request("GET", "health/service/web")
        results, answered = [], trio.Event()

        async def wait():
            target = f"health/service/web?index={first.index}&wait=1m"
            results.append(await agent.http_request("GET", target))
            answered.set()

        nursery.start_soon(wait)
        await agent.put("agent/service/register", {"Name": "other"})
        await agent.put("agent/check/pass/service:web/1?note=still+well")
        await agent.put("agent/service/register", WEB | TTL)
        assert (await agent.http_request("GET", "health/service/web")).index == first.index
        assert not results, "a change in check output alone must not wake the query"
        with trio.fail_after(10):
            await agent.put("agent/check/warn/service:web/1")
            await answered.wait()
        (changed,) = results
        assert changed.index > first.index
        assert changed.value[0]["Service"]["ModifyIndex"] == changed.index
        assert changed.value[0]["Checks"][1]["Status"] == "warning"
        assert changed.headers["x-consul-knownleader"] == "true"
        assert changed.headers["x-consul-lastcontact"] == "0"


async def test_cache_is_bypassed_while_changes_are_unrecorded():
    is_stale, value = False, "old"
    results = ResponseCache(ChangeTracker(), lambda: is_stale)

    async def get():
        async def find():
            return Result(value)

        return await results.get("question", ["topic"], find)

    first = await get()
    value = "new"
    assert await get() == first
    is_stale = True
    second = await get()
    assert (second.body, second.index > first.index) == (b'"new"', True)
    is_stale = False
    assert await get() == second


async def test_blocking_query_with_foreign_index_returns_immediately():
    async with discovery_agent() as agent:
        with trio.fail_after(10):
            reply = await agent.http_request("GET", f"health/service/web?index={2**60}&wait=10m")
            assert reply.value == []
            assert 0 < reply.index < 2**53
            again = await agent.http_request(
                "GET", f"health/service/web?index={reply.index}&wait=50ms"
            )
        assert again.index == reply.index


async def test_blocking_query_ends_when_client_disconnects():
    async with discovery_agent() as agent:
        index = (await agent.http_request("GET", "catalog/services")).index
        stream = await trio.open_tcp_stream(*agent.consul)
        request = f"GET /v1/catalog/services?index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await stream.send_all(request.encode())
        await eventually(count_blocked_queries)
        await stream.aclose()

        async def gone():
            return not await count_blocked_queries()

        await eventually(gone)


async def test_registration_accepts_legacy_client_formats():
    async with discovery_agent() as agent:
        old = {"name": "old", "port": 1, "tags": None, "script": None, "EnableTagOverride": True}
        old |= {"check": {"ttl": "1m", "deregister_critical_service_after": "90m", "NoSuch": 1}}
        await agent.put("agent/service/register/", old | {"proxy": {}, "tagged_addresses": {}})
        assert (await agent.http_request("GET", "agent/check/pass/service:old")).status == 200
        assert (await agent.get("health/checks/old"))[0]["Status"] == "passing"
        body = json.dumps({"Status": "warning", "Output": "hot"})
        assert (
            await agent.http_request("POST", "agent/check/update/service%3Aold", body)
        ).status == 200
        (check,) = await agent.get("health/checks/old")
        assert (check["Status"], check["Output"]) == ("warning", "hot")
        more = {"ServiceID": "old", "Name": "disk", "TTL": "1m"}
        await agent.put("agent/check/register", more)
        assert len(await agent.get("health/checks/old")) == 2
        assert (await agent.http_request("GET", "agent/health/service/name/old")).status == 503
        await agent.put("agent/check/deregister/disk")
        assert (
            await agent.http_request("GET", "agent/health/service/id/old?format=text")
        ).body == b"warning"
        await agent.put("agent/service/deregister/old")
        assert await agent.get("catalog/services") == {}


async def test_go_zero_values_are_treated_as_unset():
    zero_values = {"TTL": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": 0, "Name": ""}
    zero_values |= {"Args": None, "Header": {}, "Status": "", "CheckID": "0"}
    check = zero_values | {"TCP": UNUSED_ADDRESS, "Interval": "10s"}
    async with discovery_agent() as agent:
        service = {"Name": "go", "Tags": ["", "v1"], "Meta": {"a": None, "b": ""}, "Check": check}
        await agent.put("agent/service/register", service)
        (found,) = await agent.get("catalog/service/go")
        assert (found["ServiceTags"], found["ServiceMeta"]) == (["v1"], {"a": "", "b": ""})
        (state,) = await agent.get("health/checks/go")
        assert (state["Type"], state["Name"]) == ("tcp", "Service 'go' check")
        assert state["CheckID"] == "0"


async def test_reregistration_keeps_separately_added_checks():
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", WEB | TTL)
        added = {"ServiceID": "web/1", "ID": "disk", "Name": "disk", "TTL": "60s"}
        await agent.put("agent/check/register", added)
        await agent.put("agent/service/register", WEB | TTL | {"Port": 81})
        states = {row["CheckID"]: row["Status"] for row in await agent.get("health/checks/web")}
        assert states == {"service:web/1": "passing", "disk": "critical"}
        assert await agent.get("health/service/web?passing") == []
        # A new release of the application may register different checks, also without IDs.
        for again in ({"Checks": [{"TTL": "60s"}, {"TTL": "50s"}]}, {}):
            await agent.put("agent/service/register", WEB | again)
            ids = sorted(row["CheckID"] for row in await agent.get("health/checks/web"))
            assert ids == ["disk", "service:web/1:1", "service:web/1:2"]
        await agent.put("agent/service/register", WEB | TTL)
        for number in range(MAX_CHECKS - 2):
            await agent.put("agent/check/register", added | {"ID": f"disk{number}"})
        more = {"Checks": [{"CheckID": name, "TTL": "60s"} for name in ("one", "two")]}
        refused = await agent.http_request("PUT", "agent/service/register", json.dumps(WEB | more))
        assert refused.status == 429
        await agent.put("agent/service/register?replace-existing-checks=true", WEB | TTL)
        assert len(await agent.get("health/checks/web")) == 1
        assert len(await agent.get("health/service/web?passing")) == 1


async def test_alias_check_mirrors_service_or_member():
    async with discovery_agent() as a, discovery_agent(name="b", join=[str(a.node.address)]) as b:
        await a.put("agent/service/register", WEB | {"Check": {"Name": "own", "TTL": "60s"}})

        async def register(agent, name, **alias):
            check = {"Name": "alias", "AliasNode": "", "AliasService": "", "TTL": ""} | alias
            await agent.put("agent/service/register", {"Name": name, "Check": check})

        await register(a, "proxy", AliasService="web/1")
        await register(b, "far", AliasService="web/1", AliasNode="a")
        await register(b, "with-a", AliasNode="a")
        await register(b, "lost", AliasService="none")

        def statuses_are(*wanted):
            async def found():
                names = ("proxy", "far", "with-a", "lost")
                checks = [(await b.get(f"health/checks/{name}") or [{}])[0] for name in names]
                return [check.get("Status") for check in checks] == [*wanted]

            return found

        await eventually(statuses_are("critical", "critical", "passing", "critical"))
        (check,) = await b.get("health/checks/far")
        assert (check["Type"], check["Output"]) == (
            "alias",
            "the service 'web/1' of 'a' is critical: own",
        )
        await a.put("agent/check/warn/service:web/1")
        await eventually(statuses_are("warning", "warning", "passing", "critical"))
        await a.put("agent/check/pass/service:web/1")
        await eventually(statuses_are("passing", "passing", "passing", "critical"))
        await a.put("agent/service/maintenance/web/1?enable=true")
        await eventually(statuses_are("critical", "critical", "passing", "critical"))
        await a.put("agent/service/maintenance/web/1?enable=false")
        await a.put("agent/maintenance?enable=true")
        await eventually(statuses_are("critical", "critical", "critical", "critical"))


async def test_host_level_alias_check_recovers_with_its_service():
    """A host-level alias also applies to its target, which must not keep it critical."""
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", WEB | TTL)
        await agent.put("agent/check/register", {"Name": "web", "AliasService": "web/1"})
        await agent.put("agent/check/register", {"Name": "machine", "AliasNode": "a"})

        async def passes():
            return bool(await agent.get("health/service/web?passing"))

        await eventually(passes)
        await agent.put("agent/check/fail/service:web/1")

        async def fails():
            return (await agent.get("agent/checks"))["web"]["Status"] == "critical"

        await eventually(fails)
        await agent.put("agent/check/pass/service:web/1")
        await eventually(passes)


async def test_duplicate_check_id_is_replaced_except_for_ttl_checks():
    check = {"ID": "api", "TCP": UNUSED_ADDRESS, "Interval": "10s"}
    async with discovery_agent() as agent:
        for name in ("web", "db", "db"):
            await agent.put("agent/service/register", {"Name": name, "Check": check})
        ids = {row["ServiceID"]: row["CheckID"] for row in await agent.get("health/state/critical")}
        assert ids == {"web": "api", "db": "service:db"}
        reports = {"Name": "mail", "Check": {"ID": "api", "TTL": "60s"}}
        refused = await agent.http_request("PUT", "agent/service/register", json.dumps(reports))
        assert (refused.status, b"already belongs to 'web'" in refused.body) == (400, True)


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("PUT", "agent/maintenance?enable=off"),
        ("PUT", "agent/maintenance?enable=no"),
        ("PUT", "agent/maintenance?enable="),
        ("PUT", "agent/service/maintenance/web/1?enable=off"),
        ("GET", "health/service/web?passing=bogus"),
        ("GET", "health/service/web?passing=tRUE"),
    ],
)
async def test_invalid_boolean_parameter_is_rejected(method, path):
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", WEB)
        reply = await agent.http_request(method, path)
        assert (reply.status, b"nvalid value" in reply.body or b"Missing" in reply.body) == (
            400,
            True,
        )
        assert len(await agent.get("health/service/web?passing")) == 1


async def test_maintenance_is_a_critical_check():
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", WEB)
        await agent.put("agent/service/maintenance/web/1?enable=true&reason=an+update")
        (check,) = await agent.get("health/checks/web")
        assert check["CheckID"] == "_service_maintenance:web/1"
        assert (check["Status"], check["Notes"]) == ("critical", "an update")
        assert await agent.get("health/service/web?passing") == []
        await agent.put("agent/service/maintenance/web/1?enable=False")
        assert await agent.get("health/checks/web") == []
        await agent.put("agent/maintenance?enable=true")
        assert await agent.get("health/service/web?passing") == []
        assert (await agent.http_request("PUT", "agent/maintenance")).status == 400


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        ("PUT", "agent/check/pass/service:gone", "", 404, "does not have associated TTL"),
        ("PUT", "agent/check/fail/service:gone", "", 404, "Unknown check ID"),
        ("PUT", "agent/service/deregister/gone", "", 404, "Unknown service ID"),
        ("PUT", "agent/service/register", "{", 400, "invalid JSON"),
        pytest.param("PUT", "agent/service/register", "[" * 50_000, 400, "invalid JSON", id="deep"),
        ("PUT", "agent/service/register", "[]", 400, "must be an object"),
        ("PUT", "agent/service/register", "{}", 400, "the name of a service must not be empty"),
        ("PUT", "agent/service/register", '{"Name":"x","Address":"0.0.0.0"}', 400, "wildcard"),
        ("PUT", "agent/service/register", '{"Name":"x","Address":"[::]"}', 400, "wildcard"),
        (
            "PUT",
            "agent/service/register",
            '{"Name":"x","Check":{"H2PING":"a:1"}}',
            400,
            "H2PING",
        ),
        ("PUT", "agent/service/register", '{"Name":"x","Port":"80"}', 400, "port"),
        ("PUT", "agent/service/register", '{"Name":"x","Check":{"Args":["rm"]}}', 400, "command"),
        ("PUT", "agent/service/register", '{"Name":"x","Kind":"connect-proxy"}', 501, "mesh"),
        ("PUT", "session/create", "", 501, "no locks"),
        ("PUT", "txn", "[]", 501, "no locks"),
        ("PUT", "kv/leader?acquire=1", "me", 501, "no locks"),
        ("PUT", "kv/leader?cas=0", "me", 501, "no locks"),
        ("DELETE", "kv/leader?cas=1", "", 501, "no locks"),
        ("GET", "connect/ca/roots", "", 501, "mesh"),
        ("GET", "health/connect/web", "", 501, "mesh"),
        ("GET", "acl/tokens", "", 401, "ACL support disabled"),
        ("GET", "query", "", 501, "prepared"),
        ("PUT", "agent/leave", "", 501, "coterie"),
        ("PUT", "catalog/register", "{}", 501, "own host"),
        ("GET", "nothing", "", 404, "no endpoint"),
        ("DELETE", "catalog/services", "", 405, "not allowed"),
        ("GET", "catalog/services?dc=dc2", "", 500, "No path to datacenter"),
        ("GET", "catalog/services?index=x", "", 400, "Invalid index"),
        ("GET", "catalog/services?index=1&wait=long", "", 400, "Invalid wait"),
        ("GET", "catalog/services?wait=5", "", 400, "Invalid wait"),
        ("GET", "catalog/services?stale&consistent", "", 400, "conflicting"),
        ("GET", "health/service/", "", 400, "Missing name"),
        ("GET", "kv/", "", 400, "Missing key"),
        ("GET", "kv/%FF", "", 400, "invalid URL"),
        ("PUT", "event/fire/deploy?node=a", "", 501, "all members"),
    ],
)
async def test_rejected_request_has_status_and_plain_text_reason(method, path, body, status, text):
    async with discovery_agent() as agent:
        reply = await agent.http_request(method, path, body)
        assert (reply.status, text in reply.body.decode()) == (status, True), reply
        assert reply.headers["content-type"].startswith("text/plain")
        assert agent.node.services.own() == []


async def test_responses_have_date_and_allow_headers():
    async with discovery_agent() as agent:
        for method, path, status, allow in (
            ("DELETE", "catalog/services", 405, "GET"),
            ("PATCH", "kv/a", 405, "GET, PUT, DELETE"),
            ("OPTIONS", "kv/a", 200, "GET, PUT, DELETE"),
            ("OPTIONS", "agent/maintenance?enable=true", 200, "GET, PUT"),
            ("GET", "catalog/services", 200, None),
            ("GET", "nothing", 404, None),
        ):
            reply = await agent.http_request(method, path)
            assert (reply.status, reply.headers.get("allow")) == (status, allow)
            assert parsedate_to_datetime(reply.headers["date"])
        assert agent.node.services.own_machine_checks() == ()


async def test_hash_based_blocking_query_returns_when_row_changes():
    async with discovery_agent() as agent, trio.open_nursery() as nursery:
        await agent.put("agent/service/register", WEB | TTL)
        first = await agent.http_request("GET", "agent/service/web/1")
        known = first.headers["x-consul-contenthash"]
        results, answered = [], trio.Event()

        async def wait():
            results.append(await agent.get(f"agent/service/web/1?hash={known}&wait=1m"))
            answered.set()

        nursery.start_soon(wait)
        await eventually(count_blocked_queries)
        await agent.put("agent/check/warn/service:web/1")
        await agent.put("agent/service/register", {"Name": "other"})
        same = await agent.http_request("GET", f"agent/service/web/1?hash={known}&wait=10ms")
        assert same.value == first.value
        assert not results, "the query must block while the row is unchanged"
        with trio.fail_after(10):
            await agent.put("agent/service/register", WEB | {"Port": 81})
            await answered.wait()
        assert results[0]["Port"] == 81
        assert results[0]["ContentHash"] != known
        gone = f"agent/service/web/1?hash={results[0]['ContentHash']}"
        with trio.fail_after(10):
            async with trio.open_nursery() as waiting:
                waiting.start_soon(assert_status, agent, gone, 404)
                await eventually(count_blocked_queries)
                await agent.put("agent/service/deregister/web/1")


async def assert_status(agent, path, status):
    assert (await agent.http_request("GET", path)).status == status


async def test_deregistering_service_of_another_member_returns_404():
    async with discovery_agent() as a, discovery_agent(name="b", join=[str(a.node.address)]) as b:
        a.node.services.register("web")
        await eventually(partial(b.get, "catalog/service/web"))
        reply = await b.http_request("PUT", "agent/service/deregister/web")
        assert (reply.status, b"registered at 'a'" in reply.body) == (404, True)


async def test_kv_store_is_backed_by_replicated_map():
    async with discovery_agent() as agent:
        entries = agent.node.map("consul.kv")
        missing = await agent.http_request("GET", "kv/app/theme")
        assert (missing.status, missing.body) == (404, b"")
        assert missing.index > 0
        assert (await agent.http_request("PUT", "kv/app/theme", "dunkel, süß")).value is True
        assert entries["app/theme"] == "dunkel, süß"
        (row,) = await agent.get("kv/app/theme")
        assert b64decode(row["Value"]).decode() == "dunkel, süß"
        assert row["ModifyIndex"] == (await agent.http_request("GET", "kv/app/theme")).index
        await agent.http_request("PUT", "kv/app/logo?flags=42", b"\xff\0")
        (row,) = await agent.get("kv/app/logo")
        assert (b64decode(row["Value"]), row["Flags"]) == (b"\xff\0", 42)
        assert (await agent.http_request("GET", "kv/app/logo?raw")).body == b"\xff\0"
        entries["app/size"] = {"width": 3}
        assert (await agent.http_request("GET", "kv/app/size?raw")).body == b'{"width": 3}'
        rows = await agent.get("kv/app?recurse")
        assert [row["Key"] for row in rows] == ["app/logo", "app/size", "app/theme"]
        assert await agent.get("kv/app?recurse&raw") == rows
        entries["app/x/y"] = entries["apple"] = ""
        assert await agent.get("kv/app/?keys&separator=/") == [
            "app/logo", "app/size", "app/theme", "app/x/",
        ]  # fmt: skip
        assert await agent.get("kv/?keys&seperator=/") == ["app/", "apple"]
        assert (await agent.http_request("DELETE", "kv/app/?recurse")).value is True
        assert dict(entries) == {"apple": ""}
        assert (await agent.http_request("DELETE", "kv/app/theme")).value is True
        assert (await agent.http_request("PUT", "kv/big", b"x" * (512 * 1024 + 1))).status == 413
        assert (await agent.http_request("PUT", "kv/", "x")).status == 400
        assert (await agent.http_request("DELETE", "kv/")).status == 400
        assert await agent.get("kv?keys") == ["apple"]


async def test_kv_blocking_query_wakes_only_for_matching_keys():
    async with discovery_agent() as agent, trio.open_nursery() as nursery:
        answered, finished = trio.open_memory_channel(9)
        paths = ("kv/a?", "kv/b?recurse", "kv/c?")

        async def wait(path, index):
            await agent.http_request("GET", f"{path}&index={index}")
            answered.send_nowait(path)

        for path in paths:
            nursery.start_soon(wait, path, (await agent.http_request("GET", path)).index)

        async def all_wait():
            return await count_blocked_queries() == len(paths)

        await eventually(all_wait)
        with trio.fail_after(10):
            agent.node.map("consul.kv")["b/c"] = "2"
            assert await finished.receive() == "kv/b?recurse"
            agent.node.map("consul.kv")["a"] = "1"
            assert await finished.receive() == "kv/a?"
        assert await count_blocked_queries() == 1
        nursery.cancel_scope.cancel()


async def test_fired_events_are_broadcast_and_listed():
    async with discovery_agent() as agent:
        broadcasts = agent.node.broadcasts("deploy")
        fired = (await agent.http_request("PUT", "event/fire/deploy", "v1.2")).value
        assert (await anext(broadcasts)).payload == "v1.2"
        await agent.node.broadcast("other", {"n": 1})

        async def both():
            return len(await agent.get("event/list")) == 2

        await eventually(both)
        events = await agent.get("event/list")
        assert events[0] == fired
        assert b64decode(fired["Payload"]) == b"v1.2"
        assert b64decode(events[1]["Payload"]) == b'{"n": 1}'
        assert await agent.get("event/list?name=deploy") == [fired]
        for path, last in (("", events[1]), ("?name=deploy", fired)):
            digits = last["ID"].replace("-", "")
            # Clients use this formula to identify the last event they have seen.
            index = int(digits[:16], 16) ^ int(digits[16:], 16)
            assert (await agent.http_request("GET", f"event/list{path}")).index == index
        assert (await agent.http_request("GET", "event/list?name=none")).index == 1


async def test_token_scope_and_prefix_are_enforced(tmp_path):
    issued = {scope: tokens.generate_token(scope, name=scope) for scope in ("read", "write")}
    issued["web"] = tokens.generate_token("write", prefix="web", name="web")
    (tmp_path / "tokens").write_text("\n".join(token.line() for _, token in issued.values()))
    async with discovery_agent(http_tokens=tmp_path / "tokens") as agent:

        async def status(method, path, token, body=""):
            return (await agent.http_request(method, path, body, token)).status

        read, write, web = (issued[name][0] for name in ("read", "write", "web"))
        assert await status("GET", "catalog/services", {}) == 403
        assert await status("GET", "catalog/services", {"X-Consul-Token": "guess"}) == 403
        assert await status("GET", "catalog/services", {"X-Consul-Token": read}) == 200
        assert await status("GET", "catalog/services", {"Authorization": f"Bearer {read}"}) == 200
        assert await status("GET", f"catalog/services?token={read}", {}) == 200
        named = {"X-Consul-Token": read, "Host": "agent.example.org"}
        assert await status("GET", "catalog/services", named) == 200
        assert await status("PUT", "kv/a", {"X-Consul-Token": read}, "x") == 403
        assert await status("PUT", "kv/a", {"X-Consul-Token": write}, "x") == 200
        mine = {"X-Consul-Token": web}
        assert await status("PUT", "agent/service/register", mine, '{"Name":"web-1"}') == 200
        assert await status("PUT", "agent/service/register", mine, '{"Name":"db"}') == 403
        agent.node.services.register("db", check={"ttl": "1m"})
        theirs = '{"Name":"web-2","ID":"db"}'
        assert await status("PUT", "agent/service/register", mine, theirs) == 403
        like_a_check = '{"Name":"web-2","ID":"service:db"}'
        assert await status("PUT", "agent/service/register", mine, like_a_check) == 200
        assert await status("PUT", "agent/check/pass/service:db", mine) == 403
        assert await status("PUT", "agent/service/deregister/db", mine) == 403
        assert await status("GET", "health/service/web-1", mine) == 200
        assert await status("GET", "health/service/db", mine) == 403
        agent.node.services.register("WEB-3")
        assert await status("GET", "health/service/web-3", mine) == 403
        assert await status("PUT", "agent/service/deregister/web-1", mine) == 200
        assert await status("GET", "catalog/services", mine) == 403
        assert await status("PUT", "kv/a", mine, "x") == 403


@pytest.mark.parametrize(
    ("headers", "method", "path", "status"),
    [
        ({"Host": "evil.example"}, "GET", "catalog/services", 403),
        ({"Host": "[::1]:8500"}, "GET", "catalog/services", 200),
        ({"Origin": "http://evil.example"}, "PUT", "kv/a", 403),
        ({"Sec-Fetch-Site": "cross-site"}, "GET", "agent/check/pass/x", 403),
        (CROSS_SITE_NAVIGATION, "GET", "kv/?keys", 200),
        (CROSS_SITE_NAVIGATION, "GET", "agent/check/pass/x", 403),
    ],
)  # fmt: skip
async def test_cross_site_browser_requests_are_rejected(headers, method, path, status):
    async with discovery_agent() as agent:
        assert (await agent.http_request(method, path, "", headers)).status == status


async def test_keep_alive_connection_handles_all_request_forms():
    async with discovery_agent() as agent, await trio.open_tcp_stream(*agent.consul) as stream:
        head = await agent.request_on(stream, "HEAD", "catalog/datacenters")
        assert (head.status, head.headers["content-length"]) == (200, "7")
        chunks = "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        await stream.send_all(f"{chunks}3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n".encode())
        assert (await read_response(stream)).value is True
        assert agent.node.map("consul.kv")["a"] == "abcde"
        waits = (
            "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue"
        )
        await stream.send_all(f"{waits}\r\n\r\n".encode())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 100 ")
        await stream.send_all(b"x")
        assert (await read_response(stream)).value is True
        whole = "GET http://localhost/v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await stream.send_all(whole.encode())
        assert (await read_response(stream)).value == str(agent.node.address)
        for path in ("//v1/kv/a", "/v1//kv/a", "/v1/kv//a"):
            await stream.send_all(f"GET {path}?raw HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            assert (await read_response(stream)).body == b"x"
        pretty = await agent.request_on(stream, "GET", "catalog/datacenters?pretty")
        assert pretty.body == b'[\n    "dc1"\n]\n'


async def test_request_can_be_pipelined_behind_blocking_query():
    async with discovery_agent() as agent, await trio.open_tcp_stream(*agent.consul) as stream:
        index = (await agent.http_request("GET", "catalog/services")).index
        paths = f"catalog/services?index={index}&wait=50ms", "catalog/datacenters"
        requests = [f"GET /v1/{path} HTTP/1.1\r\nHost: localhost\r\n\r\n" for path in paths]
        await stream.send_all("".join(requests).encode())
        data = b""
        with trio.fail_after(10):
            while not data.endswith(b'["dc1"]'):
                data += await stream.receive_some()
        assert data.count(b"HTTP/1.1 200 OK") == 2


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\xfc\x03\x03 not HTTP\r\n\r\n", 400),
        (b"GET /v1/kv/\xc3\xa4 HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * 2**17, 431),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3000000\r\n\r\n", 413),
    ],
)
async def test_malformed_or_oversized_request_is_rejected(request_, status):
    async with discovery_agent() as agent, await trio.open_tcp_stream(*agent.consul) as stream:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.send_all, request_ + b"x" * (status == 413) * 2_000_000)
            with trio.fail_after(10):
                reply = await read_response(stream)
                assert reply.status == status
                assert b"percent" in reply.body or b"\xc3" not in request_
                while await stream.receive_some():
                    pass
        assert await agent.get("catalog/datacenters") == ["dc1"]


async def test_catalog_read_waits_for_initial_sync(monkeypatch):
    monkeypatch.setattr(application, "READY_TIMEOUT_SECONDS", 0.05)
    async with discovery_agent(join=[UNUSED_ADDRESS], ready_timeout=0) as agent:
        assert not agent.node.readiness.ready
        reply = await agent.http_request("GET", "catalog/services")
        assert (reply.status, b"No cluster leader" in reply.body) == (500, True)
        await agent.put("agent/service/register", WEB)
        monkeypatch.setattr(application, "READY_TIMEOUT_SECONDS", 60.0)
        seeds = [str(agent.node.address)]
        async with Node(Config(name="b", bind="127.0.0.1:0", join=seeds, bootstrap=True)) as b:
            b.services.register("db")
            assert await agent.get("catalog/services") == {"db": [], "web": ["x", "y"]}
