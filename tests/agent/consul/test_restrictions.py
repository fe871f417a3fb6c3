"""Deletions and events on the Consul port never affect more than the client has selected."""

from tests.agent.listeners import discovery_agent

ITEM_RESTRICTIONS = "dry_run dry-run=1 DryRun=true filter=x where=a where.tags=x".split()
SELECTORS = "prefix=x prefx=x limit=1 only=x after=x pattern=x".split()
"""The parameters that cannot narrow the deletion of one item."""

CLIENT_PARAMS = (
    "dc=dc1&token=t&ns=default&namespace=default&partition=default&stale&wait=1s&index=0&pretty"
    "&relay-factor=1&near=a&flags=0&cached&note=x&node=&service=&tag=&dry_run=false&_=1"
    "&timeout=1&request_id=1&trace=1&nonce=1&nocache=1&ts=1&cb=1&source=x&time=1&rid=1"
)


async def test_recursive_delete_is_never_widened():
    async with discovery_agent() as agent:
        await agent.put("kv/app/live/db", 1)
        for prefix in ("/", "//", "app//", "/app//", "app//live"):
            assert (await agent.http_request("DELETE", f"kv/{prefix}?recurse")).status == 400
        assert (await agent.http_request("DELETE", "kv/app?recurse", '["x"]')).status == 400
        for target in ("%2F?recurse", "app/%2F?recurse", "app?recurse=false", "?recurse=0"):
            assert (await agent.http_request("DELETE", f"kv/{target}")).status == 200
        assert await agent.get("kv/app//?keys") == ["app/live/db"]
        await agent.http_request("DELETE", "kv//app/?recurse")
        assert await agent.get("kv/?keys") == []


async def test_restrictions_are_refused_and_other_parameters_are_accepted():
    async with discovery_agent() as agent:
        await agent.put("kv/a", 1)
        await agent.put("kv/b", 1)
        await agent.put("agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}})
        for method, target, listing in (
            ("DELETE", "kv/a?", "kv/?keys"),
            ("DELETE", "kv/?recurse&", "kv/?keys"),
            ("PUT", "agent/check/deregister/service:web?", "agent/checks"),
            ("PUT", "agent/service/deregister/web?id=web&", "agent/services"),
            ("PUT", "event/fire/deploy?", "event/list"),
        ):
            before = await agent.get(listing)
            is_item = target.startswith(("kv/a", "agent/"))
            others = [] if is_item else [*SELECTORS, "keys", "kye=x"]
            for restriction in ITEM_RESTRICTIONS + others:
                reply = await agent.http_request(method, target + restriction)
                assert reply.status == 400, (target, restriction)
            if listing != "event/list":
                assert (await agent.http_request(method, target, '{"dry_run": true}')).status == 400
            assert await agent.get(listing) == before
            accepted = "&".join([CLIENT_PARAMS, *SELECTORS]) if is_item else CLIENT_PARAMS
            reply = await agent.http_request(method, target + accepted)
            assert reply.status == 200, reply.body
            assert await agent.get(listing) != before


async def test_selector_may_repeat_the_path_but_not_contradict_it():
    async with discovery_agent() as agent:
        for target, status in {
            "a?key=a": 200,
            "a?key=b": 400,
            "a?recurse&prefix=a": 200,
            "a?recurse&key=a": 400,
        }.items():
            assert (await agent.http_request("DELETE", f"kv/{target}")).status == status, target


async def test_deregistration_may_name_its_own_node_but_no_other():
    async with discovery_agent() as agent:
        await agent.put("agent/service/register", {"Name": "web"})
        await agent.put("agent/check/register", {"Name": "disk", "TTL": "1h"})
        for target in ("agent/service/deregister/web", "agent/check/deregister/disk"):
            for name, status in (("other", 400), (agent.node.name, 200)):
                assert (await agent.http_request("PUT", f"{target}?node={name}")).status == status
