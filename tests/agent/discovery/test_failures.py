"""What both doors answer when members fail, in virtual time."""

import dns.message
import dns.rcode
import trio

from coterie.agent.consul.application import Application
from coterie.agent.consul.endpoints import Request
from coterie.agent.dns.responder import Responder
from coterie.agent.dns.zone import Zone
from coterie.gossip import MemberFailed
from coterie.sim.app import SimulatedCluster, run


def by_dns(node, answers, name="web.service.consul", kind="A"):
    """The number of addresses that DNS gives."""
    query = dns.message.make_query(name, kind).to_wire()
    return sum(map(len, dns.message.from_wire(answers.datagram(query)).answer))


async def over_http(app, more=""):
    """The answer to a question for healthy instances."""
    target = f"/v1/health/service/web?passing{more}"
    return await app.answer(Request("GET", target, {}, b"", trio.sleep_forever))


def healthy(response):
    """The number of instances in an answer."""
    assert response.status == 200, response
    return response.body.count(b'"serfHealth"')


async def fail_and_return():
    """How both doors follow, and how much later than membership a client hears that waits."""
    async with SimulatedCluster(nodes=5) as cluster, trio.open_nursery() as nursery:
        await cluster.converged(timeout=30)
        for number, name in enumerate(cluster.names, 1):
            cluster[name].services.register("web", port=80, address=f"10.0.0.{number}")
        node, ready = cluster["n0"], trio.Event()
        ready.set()
        services = node._started().services
        answers = Responder(Zone(node, "dc1"), ready.is_set, lambda: services.is_stale)
        node.services.follow(lambda _: answers.changed())
        app = Application(node, "dc1", None, ready)
        nursery.start_soon(app.run)
        await cluster.until(lambda: by_dns(node, answers) == 5, timeout=5)
        first = await over_http(app)
        assert healthy(first) == 5
        heard = []

        async def wait():
            index = first.headers["X-Consul-Index"]
            heard.append((await over_http(app, f"&index={index}&wait=10m"), trio.current_time()))

        nursery.start_soon(wait)
        events = node.events()
        cluster.crash("n4")
        async for event in events:
            if isinstance(event, MemberFailed):
                break
        failed = trio.current_time()
        assert by_dns(node, answers) == 4
        assert healthy(await over_http(app)) == 4
        assert by_dns(node, answers, "n4.node.consul") == 1  # to log in there
        await cluster.until(lambda: heard, timeout=5)
        response, at = heard[0]
        assert healthy(response) == 4
        cluster.partition({"n0", "n1"}, {"n2", "n3"})
        await cluster.until(lambda: by_dns(node, answers) == 2, timeout=60)
        assert healthy(await over_http(app)) == 2
        cluster.heal()
        await cluster.until(lambda: by_dns(node, answers) == 4, timeout=60)
        nursery.cancel_scope.cancel()
        return at - failed


def test_the_instances_of_a_failed_member_go_with_the_verdict():
    assert run(fail_and_return, seed=7).value < 0.001
