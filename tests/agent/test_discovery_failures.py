"""Tests of DNS and Consul API responses when members fail, in virtual time."""

import dns.message
import dns.rcode
import trio

from coterie.agent.consul.application import Application
from coterie.agent.consul.endpoints import Request
from coterie.agent.dns.responder import Responder
from coterie.agent.dns.zone import Zone
from coterie.gossip import MemberFailed
from coterie.sim.app import SimulatedCluster, run


def dns_count(node, responder, name="web.service.consul", kind="A"):
    """Return the number of records in the DNS answer for `name`."""
    query = dns.message.make_query(name, kind).to_wire()
    return sum(map(len, dns.message.from_wire(responder.respond_udp(query)).answer))


async def over_http(app, more=""):
    """Query the Consul API for the healthy instances of `web`."""
    target = f"/v1/health/service/web?passing{more}"
    return await app.handle(Request("GET", target, {}, b"", trio.sleep_forever))


def healthy(response):
    """Return the number of instances in `response`."""
    assert response.status == 200, response
    return response.body.count(b'"serfHealth"')


async def fail_and_return():
    """Run a crash and a partition. Return the delay from failure declaration to query wakeup."""
    async with SimulatedCluster(nodes=5) as cluster, trio.open_nursery() as nursery:
        await cluster.converged(timeout=30)
        for number, name in enumerate(cluster.names, 1):
            cluster[name].services.register("web", port=80, address=f"10.0.0.{number}")
        node, ready = cluster["n0"], trio.Event()
        ready.set()
        services = node._runtime.started_peer().components.services
        responder = Responder(Zone(node, "dc1"), ready.is_set, lambda: services.is_stale)
        node.services.follow(lambda _: responder.invalidate())
        app = Application(node, "dc1", None, ready)
        nursery.start_soon(app.run)
        await cluster.until(lambda: dns_count(node, responder) == 5, timeout=5)
        first = await over_http(app)
        assert healthy(first) == 5
        wakeups = []

        async def wait():
            index = first.headers["X-Consul-Index"]
            wakeups.append((await over_http(app, f"&index={index}&wait=10m"), trio.current_time()))

        nursery.start_soon(wait)
        events = node.events()
        cluster.crash("n4")
        async for event in events:
            if isinstance(event, MemberFailed):
                break
        failed = trio.current_time()
        assert dns_count(node, responder) == 4
        assert healthy(await over_http(app)) == 4
        # The failed member stays resolvable, so that an operator can log in to its host.
        assert dns_count(node, responder, "n4.node.consul") == 1
        await cluster.until(lambda: wakeups, timeout=5)
        response, at = wakeups[0]
        assert healthy(response) == 4
        cluster.partition({"n0", "n1"}, {"n2", "n3"})
        await cluster.until(lambda: dns_count(node, responder) == 2, timeout=60)
        assert healthy(await over_http(app)) == 2
        cluster.heal()
        await cluster.until(lambda: dns_count(node, responder) == 4, timeout=60)
        nursery.cancel_scope.cancel()
        return at - failed


def test_instances_are_removed_when_member_is_declared_failed():
    assert run(fail_and_return, seed=7).value < 0.001
