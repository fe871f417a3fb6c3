"""Tests of the `consul.` zone as resolvers and load balancers query it."""

from collections import Counter
from contextlib import suppress
from ipaddress import ip_address
from types import SimpleNamespace

import dns.asyncquery
import dns.edns
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.reversename
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from coterie.agent.dns import responder as dns_responder
from coterie.agent.dns import zone as dns_zone
from coterie.node.discovery.registry import Services
from tests.agent.clusters import UNUSED_ADDRESS
from tests.agent.listeners import discovery_agent
from tests.marks import linux_only
from tests.waiting import eventually


async def resolve(agent, name, kind="A", *, tcp=False, payload=None, host=None):
    """Send a DNS query to the agent and return the response."""
    query = dns.message.make_query(name, kind, use_edns=payload is not None, payload=payload or 0)
    send = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
    return await send(query, host or agent.dns.host, port=agent.dns.port, timeout=10)


async def record_strings(agent, name, kind="A", **options):
    """Resolve `name` and return the answer records as sorted strings."""
    reply = await resolve(agent, name, kind, **options)
    assert reply.rcode() == dns.rcode.NOERROR
    return sorted(str(data) for rrset in reply.answer for data in rrset)


def register(agent, name="web", count=3, **more):
    """Register `count` instances of a service, each with a different address."""
    for n in range(1, count + 1):
        address = str(ip_address("127.0.0.0") + n)
        agent.node.services.register(
            name, **{"id": f"{name}{n}", "port": 80, "address": address, **more}
        )


async def test_query_succeeds_as_soon_as_the_agent_is_ready(monkeypatch):
    reason = "starting"
    monkeypatch.setattr("coterie.node.internal_api.incomplete_view_reason", lambda _: reason)
    monkeypatch.setattr(
        "coterie.node.internal_api.wait_for_datagrams", lambda *_: trio.Event().wait()
    )
    async with discovery_agent() as agent:
        register(agent, count=1)
        assert (await resolve(agent, "web.service.consul")).rcode() == dns.rcode.SERVFAIL
        reason = ""
        assert await record_strings(agent, "web.service.consul") == ["127.0.0.1"]


async def test_service_resolves_by_every_name_form():
    async with discovery_agent(cluster="Fra") as agent:
        register(agent, tags=["Blue", "v1.2"], count=2)
        register(agent, "com.example.Orders", count=1)
        both = ["127.0.0.1", "127.0.0.2"]
        for name in (
            "web.service.consul",
            "WEB.Service.CONSUL.",
            "web.service.fra.consul",
            "web.service.fra.dc.consul",
            "blue.web.service.consul",
            "v1.2.web.service.consul",
            "_web._tcp.service.consul",
            "_web._blue.service.consul",
        ):
            assert await record_strings(agent, name) == both, name
            assert await record_strings(agent, name, "SRV", tcp=True) == [
                f"1 1 80 7f00000{n}.addr.consul." for n in (1, 2)
            ]
        assert await record_strings(agent, "7f000002.addr.consul") == ["127.0.0.2"]
        assert await record_strings(agent, "com.example.orders.service.consul") == ["127.0.0.1"]


@pytest.mark.parametrize("address", ["web-1.node.consul", "xy.addr.consul", "x.consul"])
async def test_instance_address_can_be_name_in_zone(address):
    async with discovery_agent() as agent:
        register(agent, address=address, count=1)
        assert await record_strings(agent, "web.service.consul", "SRV") == [f"1 1 80 {address}."]


async def test_instance_address_naming_member_resolves_to_ip():
    async with discovery_agent() as agent:
        register(agent, address="A.node.dc1.consul.", count=1)
        assert await record_strings(agent, "web.service.consul") == ["127.0.0.1"]
        assert await record_strings(agent, "web.service.consul", "SRV") == [
            "1 1 80 7f000001.addr.consul."
        ]


async def test_internal_error_affects_only_one_query(monkeypatch, caplog):
    async with discovery_agent() as agent:
        register(agent, count=1)
        with monkeypatch.context() as broken:
            broken.setattr(dns_responder, "_section", None)
            with trio.move_on_after(0.2):
                await resolve(agent, "web.service.consul")
        assert "failed to answer" in caplog.text
        assert await record_strings(agent, "web.service.consul") == ["127.0.0.1"]


async def test_member_list_is_cached_for_unknown_names(monkeypatch):
    async with discovery_agent() as agent:
        listed, members = [], Services.members
        monkeypatch.setattr(Services, "members", lambda self: listed.append(1) or members(self))
        for n in range(5):
            for name in (f"x{n}.node.consul", f"{n}.2.0.192.in-addr.arpa"):
                assert (await resolve(agent, name)).rcode() == dns.rcode.NXDOMAIN
        # A change invalidates the cache, so the members may be listed more than once.
        assert 0 < len(listed) < 5


async def test_members_have_address_txt_and_ptr_records():
    async with discovery_agent(
        name="Web-1.example.org", tags={"rack": "7", "long": "x" * 300}
    ) as agent:
        name = "web-1.example.org.node.consul"
        assert await record_strings(agent, name) == ["127.0.0.1"]
        long = f'"long={"x" * 250}" "{"x" * 50}"'
        assert await record_strings(agent, name, "TXT") == [long, '"rack=7"']
        pointer = dns.reversename.from_address("127.0.0.1")
        assert await record_strings(agent, pointer, "PTR") == ["Web-1.example.org.node.consul."]
        assert await record_strings(agent, "consul", "NS") == ["ns.consul."]
        assert await record_strings(agent, "ns.consul") == ["127.0.0.1"]


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("none.service.consul", "A", "NXDOMAIN"),
        ("red.web.service.consul", "A", "NXDOMAIN"),
        ("web.service.dc2.consul", "A", "NXDOMAIN"),
        ("web.query.consul", "A", "NXDOMAIN"),
        ("none.node.consul", "A", "NXDOMAIN"),
        ("7f0000.addr.consul", "A", "NXDOMAIN"),
        ("1.2.0.192.in-addr.arpa", "PTR", "NXDOMAIN"),
        ("web.service.consul", "AAAA", "NOERROR"),
        ("web.service.consul", "MX", "NOERROR"),
        ("_web._tcpx.service.consul", "SRV", "NXDOMAIN"),
        ("example.org", "A", "REFUSED"),
        ("home.arpa", "A", "REFUSED"),
        (".", "NS", "REFUSED"),
        ("consul", "AXFR", "REFUSED"),
    ],
)
async def test_negative_answers_are_not_cacheable(name, kind, code):
    async with discovery_agent() as agent:
        register(agent)
        query = dns.message.make_query(name, dns.rdatatype.from_text(kind))
        host, port = agent.dns
        reply = await dns.asyncquery.udp(query, host, port=port, timeout=10)
        assert (dns.rcode.to_text(reply.rcode()), reply.answer) == (code, [])
        if code == "REFUSED":
            assert reply.authority == []
        else:
            (soa,) = reply.authority
            assert (soa.ttl, soa[0].minimum) == (0, 0)


async def test_empty_non_terminals_exist():
    """Many resolvers query parent names first and stop on NXDOMAIN."""
    async with discovery_agent(name="a.rack7", cluster="fra") as agent:

        async def code(name, kind="A"):
            reply = await resolve(agent, name, kind)
            assert reply.answer == []
            assert len(reply.authority) == 1
            return dns.rcode.to_text(reply.rcode())

        later = ("orders.service.consul", "2.web.service.consul", "_blue.service.consul")
        for name in later:
            assert await code(name) == "NXDOMAIN", name
        agent.node.services.register("com.example.Orders", port=1)
        agent.node.services.register("web", port=1, tags=["v1.2", "Blue"])
        for name in (
            *later,
            *("service.consul", "node.consul", "addr.consul", "_tcp.service.consul"),
            *("fra.consul", "dc.consul", "fra.dc.consul", "node.fra.consul", "addr.fra.dc.consul"),
            *("example.orders.service.fra.consul", "rack7.node.consul", "rack7.node.fra.dc.consul"),
            *("0.0.127.in-addr.arpa", "127.in-addr.arpa", "in-addr.arpa"),
        ):
            for kind in ("A", "NS"):
                assert await code(name, kind) == "NOERROR", name
        for name in (
            *("dc1.consul", "xservice.consul", "rders.service.consul", "1.2.web.service.consul"),
            *("7.node.consul", "0.1.node.consul", "12.in-addr.arpa", "service.fra.dc.dc.consul"),
        ):
            assert await code(name) == "NXDOMAIN", name
        agent.node.services.deregister("com.example.Orders")
        assert await code("orders.service.consul") == "NXDOMAIN"
    async with discovery_agent(bind="[::1]:0") as agent:
        reply = await resolve(agent, "0.0.0.0.ip6.arpa", "PTR")
        assert reply.rcode() == dns.rcode.NOERROR


async def test_unhealthy_instances_are_omitted():
    async with discovery_agent() as agent:
        register(agent, check={"ttl": "1m", "status": "passing"})
        assert len(await record_strings(agent, "web.service.consul")) == 3
        agent.node.services.report("service:web1", "critical")
        agent.node.services.report("service:web2", "warning")
        agent.node.services.maintenance("web3", "an update")

        async def one():
            return await record_strings(agent, "web.service.consul") == ["127.0.0.2"]

        await eventually(one)
        assert await record_strings(agent, "web.service.consul", "SRV") == [
            "1 1 80 7f000002.addr.consul."
        ]


async def test_service_names_differing_only_in_case_are_merged():
    async with discovery_agent() as agent:
        agent.node.services.register("Web", port=80, address="127.0.0.1")
        agent.node.services.register("web", port=81, address="127.0.0.2")
        assert await record_strings(agent, "WEB.service.consul") == ["127.0.0.1", "127.0.0.2"]
        agent.node.services.maintenance("web", "an update")

        async def one():
            return await record_strings(agent, "web.service.consul") == ["127.0.0.1"]

        await eventually(one)


async def test_local_registration_is_visible_immediately():
    async with discovery_agent() as agent:
        services = agent.node._runtime.started_peer().components.services
        zone = dns_zone.Zone(agent.node, "dc1")
        responder = dns_responder.Responder(zone, lambda: True, lambda: services.is_stale)
        query = dns.message.make_query("web.service.consul", "A").to_wire()
        for count in range(4):
            reply = dns.message.from_wire(responder.respond_udp(query))
            assert sum(map(len, reply.answer)) == count
            # There is no checkpoint here, so the registry has not notified its subscribers yet.
            register(agent, count=count + 1)


async def test_cached_answer_is_invalidated_only_by_its_service(monkeypatch):
    async with discovery_agent() as agent:
        made, find = [], dns_zone.Zone.find
        monkeypatch.setattr(
            dns_zone.Zone, "find", lambda *args: made.append(str(args[1])) or find(*args)
        )

        async def after(change):
            """Apply `change` and return the queries that missed the cache."""
            change()
            made.clear()
            for name in ("web", "x.web", "other"):
                await resolve(agent, f"{name}.service.consul")
            return [name.split(".service")[0] for name in made]

        register = agent.node.services.register
        assert await after(lambda: register("web", tags=["x"])) == ["web", "x.web", "other"]
        assert await after(lambda: register("elsewhere", port=1)) == []
        assert await after(lambda: agent.node.services.maintenance("elsewhere")) == []
        assert await after(lambda: register("web", port=2, tags=["x"])) == ["web", "x.web"]
        assert await after(lambda: register("x.web")) == ["x.web"]
        assert await after(lambda: register("Other")) == ["other"]
        assert await after(lambda: agent.node.services.deregister("Other")) == ["other"]


async def test_answer_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(dns_responder, "MAX_CACHED_ENCODINGS", 20)
    made = dns_responder.Responder(EmptyZone(), lambda: True, lambda: False)
    sizes = []
    for number in range(50):
        made.respond_udp(dns.message.make_query(f"x{number}.example.org", "A").to_wire())
        sizes.append(len(made._cache))
    assert max(sizes) == 19
    assert sizes[-1] == 10


async def test_cached_answer_echoes_query_id_and_case():
    async with discovery_agent() as agent:
        register(agent)
        responder = dns_responder.Responder(
            dns_zone.Zone(agent.node, "dc1"), lambda: True, lambda: False
        )
        for number, name in enumerate(("web.service.consul.", "wEb.serVice.CONSUL.")):
            cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes([number] * 8))
            for kind in ("A", "SRV", "HTTPS", "TYPE97"):
                query = dns.message.make_query(name, kind, use_edns=0, options=[cookie])
                reply = dns.message.from_wire(responder.respond_udp(query.to_wire()))
                assert reply.question[0].to_text() == query.question[0].to_text()
                assert reply.id == query.id
                assert sum(map(len, reply.answer)) == (3 if kind in ("A", "SRV") else 0)
        assert len(responder._cache) == 4


async def test_each_srv_record_has_address_even_if_shared():
    async with discovery_agent() as agent:
        for n in range(3):
            address = "::1" if n == 2 else "127.0.0.1"
            agent.node.services.register("web", id=str(n), port=80 + n, address=address, weight=7)
        reply = await resolve(agent, "web.service.consul", "SRV")
        assert [data.weight for data in reply.answer[0]] == [7] * 3
        assert sorted(str(rrset[0]) for rrset in reply.additional) == ["127.0.0.1", "::1"]
        assert await section_counts(agent, "web.service.consul", "SRV") == (3, 3)


async def section_counts(agent, name, kind):
    """Return the answer and additional record counts from the raw header.

    The parser cannot be used, because it merges duplicate records.
    """
    sock = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
    with sock, trio.fail_after(30):
        await sock.sendto(dns.message.make_query(name, kind).to_wire(), tuple(agent.dns))
        data = await sock.recv(4096)
    return int.from_bytes(data[6:8]), int.from_bytes(data[10:12])


async def test_udp_response_is_truncated_and_tcp_response_is_complete():
    async with discovery_agent() as agent:
        register(agent, count=200)
        small = await resolve(agent, "web.service.consul")
        assert small.flags & dns.flags.TC
        assert 20 < len(small.answer[0]) < 200
        assert len(small.to_wire()) <= 512
        whole = await resolve(agent, "web.service.consul", payload=8192)
        assert not whole.flags & dns.flags.TC
        assert len(whole.answer[0]) == 200
        over_tcp = await resolve(agent, "web.service.consul", "SRV", tcp=True)
        assert len(over_tcp.answer[0]) == 200


async def test_first_record_is_evenly_distributed():
    async with discovery_agent() as agent:
        register(agent, count=4)
        first = Counter()
        for _ in range(400):
            reply = await resolve(agent, "web.service.consul")
            first[str(reply.answer[0][0])] += 1
        assert len(first) == 4
        assert min(first.values()) > 50


async def test_hostname_address_is_returned_as_cname():
    async with discovery_agent() as agent:
        agent.node.services.register("db", port=5432, address="db.example.org")
        assert await record_strings(agent, "db.service.consul") == ["db.example.org."]
        assert await record_strings(agent, "db.service.consul", "SRV") == [
            "1 1 5432 db.example.org."
        ]
        agent.node.services.register("odd", port=1, address=f"{'x' * 70}.example.org")
        # The instance exists, but its hostname is not valid in DNS.
        assert await record_strings(agent, "odd.service.consul") == []
        agent.node.services.register("odd", id="2", port=1, address="127.0.0.1")
        assert await record_strings(agent, "odd.service.consul") == ["127.0.0.1"]
        assert await record_strings(agent, "odd.service.consul", "SRV") == [
            "1 1 1 7f000001.addr.consul."
        ]


async def test_queries_fail_after_node_leaves():
    async with discovery_agent() as agent:
        assert await record_strings(agent, "a.node.consul") == ["127.0.0.1"]
        assert await agent.get("kv/?keys") == []
        await agent.node.leave()
        assert (await resolve(agent, "web.service.consul")).rcode() == dns.rcode.SERVFAIL
        assert (await agent.http_request("GET", "catalog/services")).status == 500


@linux_only
async def test_response_is_sent_from_queried_address():
    async with discovery_agent(dns="0.0.0.0:0") as agent:
        register(agent, count=1)
        for host in ("127.0.0.1", "127.0.0.9"):
            assert await record_strings(agent, "web.service.consul", host=host) == ["127.0.0.1"]
    async with discovery_agent(dns="[::]:0") as agent:
        register(agent, count=1)
        for host in ("127.0.0.9", "::1"):
            assert await record_strings(agent, "web.service.consul", host=host) == ["127.0.0.1"]


async def test_query_returns_servfail_before_initial_sync():
    async with discovery_agent(join=[UNUSED_ADDRESS], ready_timeout=0) as agent:
        reply = await resolve(agent, "web.service.consul")
        assert reply.rcode() == dns.rcode.SERVFAIL


def respond(data, *, ready=True):
    """Return the response to `data` from a responder with an empty zone."""
    return dns_responder.Responder(EmptyZone(), lambda: ready, lambda: False).respond_udp(data)


class EmptyZone:
    authority = None

    def find(self, name, kind):
        raise dns_responder.NotAuthoritativeError


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda query: query.set_opcode(dns.opcode.STATUS), "NOTIMP"),
        (lambda query: query.use_edns(1), "BADVERS"),
        (lambda query: query.question.clear(), "FORMERR"),
        (lambda query: query.question.append(query.question[0]), "FORMERR"),
    ],
)
def test_unsupported_message_gets_error_code(change, code):
    query = dns.message.make_query("web.service.consul", "A")
    change(query)
    reply = dns.message.from_wire(respond(query.to_wire()))
    assert (dns.rcode.to_text(reply.rcode()), reply.id) == (code, query.id)


def test_responses_and_short_datagrams_are_ignored():
    query = dns.message.make_query("web.service.consul", "A")
    assert respond(dns.message.make_response(query).to_wire()) is None
    assert respond(b"short") is None


@given(st.binary(min_size=12, max_size=100))
def test_arbitrary_datagram_gets_reply_unless_it_is_a_response(data):
    reply = respond(data)
    if data[2] & 0x80:
        assert reply is None
    else:
        assert reply[:2] == data[:2]
        assert reply[2] & 0x80


class FakeNode:
    """A node with one service and no other members."""

    name = "a"
    services = SimpleNamespace(
        healthy=lambda name, near: [],
        members=list,
        names=dict,
        stamp=lambda name: int(name == "web"),
    )


labels = st.lists(
    st.sampled_from([b"web", b"service", b"node", b"addr", b"dc1", b"dc", b"_x", b"7f000001"])
    | st.sampled_from([b"in-addr", b"ip6", b"127", b"1", b"", b"*"])
    | st.binary(min_size=1, max_size=9),
    max_size=7,
)


zones = st.sampled_from([(b"consul",), (b"in-addr", b"arpa"), (b"ip6", b"arpa")])


@given(labels, zones, st.sampled_from(["A", "SRV", "PTR", "ANY"]))
def test_arbitrary_name_yields_records_or_nxdomain(parts, top, kind):
    name = dns.name.Name([*filter(None, parts), *top, b""])
    with suppress(dns_zone.NameNotFoundError):
        found = dns_zone.Zone(FakeNode(), "dc1").find(name, dns.rdatatype.from_text(kind))
        assert isinstance(found, list)


async def test_question_of_another_class_is_refused():
    async with discovery_agent() as agent:
        register(agent)
        assert await record_strings(agent, "web.service.consul")
        query = dns.message.make_query("web.service.consul", "A", "CH")
        reply = await dns.asyncquery.udp(query, agent.dns.host, port=agent.dns.port, timeout=10)
        assert (reply.rcode(), reply.answer) == (dns.rcode.REFUSED, [])


async def test_unusual_option_does_not_break_a_name_for_other_clients():
    async with discovery_agent() as agent:
        register(agent, count=1)
        subnet = dns.edns.GenericOption(dns.edns.OptionType.ECS, bytes(4))
        query = dns.message.make_query("web.service.consul", "A", payload=1232, options=[subnet])
        # The agent's own responder may empty its cache between two queries, and so hide the fault.
        zone = dns_zone.Zone(agent.node, "dc1")
        responder = dns_responder.Responder(zone, lambda: True, lambda: False)
        responder.respond_udp(query.to_wire())
        plain = dns.message.make_query("web.service.consul", "A", payload=1232)
        reply = dns.message.from_wire(responder.respond_udp(plain.to_wire()))
        assert [str(record) for records in reply.answer for record in records] == ["127.0.0.1"]


async def test_cname_is_followed_within_the_zone():
    async with discovery_agent() as agent:
        register(agent, count=1)
        for name, target in (("shop", "web"), ("loop", "loop")):
            agent.node.services.register(name, port=80, address=f"{target}.service.consul")
        found = await record_strings(agent, "shop.service.consul")
        assert found == ["127.0.0.1", "web.service.consul."]
        assert await record_strings(agent, "loop.service.consul") == ["loop.service.consul."]
