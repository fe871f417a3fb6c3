"""Deletions and events on the Consul port never affect more than the client has selected."""

from tests.agent.listeners import discovery_agent

RESTRICTIONS = "dry_run dry-run=1 DryRun=true prefix=x prefx=x keys kye=x limit=1 filter=x where=a"
RESTRICTIONS += " only=x after=x pattern=x where.tags=x"

CLIENT_PARAMS = (
    "dc=dc1&token=t&ns=default&namespace=default&partition=default&stale&wait=1s&index=0&pretty"
    "&relay-factor=1&near=a&flags=0&cached&note=x&node=&service=&tag=&dry_run=false&_=1"
    "&timeout=1&request_id=1&trace=1&nonce=1&nocache=1&ts=1&cb=1&source=x&time=1&rid=1"
)


async def test_recursive_delete_is_never_widened():
    async with discovery_agent() as agent:
        await agent.put("kv/app//live/db", 1)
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
            for restriction in RESTRICTIONS.split():
                reply = await agent.http_request(method, target + restriction)
                assert reply.status == 400, (target, restriction)
            if listing != "event/list":
                assert (await agent.http_request(method, target, '{"dry_run": true}')).status == 400
            assert await agent.get(listing) == before
            reply = await agent.http_request(method, target + CLIENT_PARAMS)
            assert reply.status == 200, reply.body
            assert await agent.get(listing) != before
