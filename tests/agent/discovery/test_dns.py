"""The zone `consul.`, as resolvers and load balancers ask for it."""

from collections import Counter
from contextlib import suppress
from ipaddress import ip_address
from types import SimpleNamespace

import dns.asyncquery
import dns.edns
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

from coterie.agent.dns import responder as dns_answers
from coterie.agent.dns import zone as dns_zone
from coterie.node.discovery.registry import Services
from tests.agent.discovery.listeners import doors, until


async def ask(agent, name, kind="A", *, tcp=False, payload=None, host=None):
    """The answer to one question."""
    query = dns.message.make_query(name, kind, use_edns=payload is not None, payload=payload or 0)
    send = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
    return await send(query, host or agent.dns.host, port=agent.dns.port, timeout=10)


async def texts(agent, name, kind="A", **how):
    """The records of an answer as text, sorted."""
    reply = await ask(agent, name, kind, **how)
    assert reply.rcode() == dns.rcode.NOERROR
    return sorted(str(data) for rrset in reply.answer for data in rrset)


def register(agent, name="web", count=3, **more):
    """Instances of a service at addresses of their own."""
    for n in range(1, count + 1):
        address = str(ip_address("127.0.0.0") + n)
        agent.node.services.register(
            name, **{"id": f"{name}{n}", "port": 80, "address": address, **more}
        )


async def test_a_service_is_found_by_every_form_of_its_name():
    async with doors(cluster="Fra") as agent:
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
            assert await texts(agent, name) == both, name
            assert await texts(agent, name, "SRV", tcp=True) == [
                f"1 1 80 7f00000{n}.addr.consul." for n in (1, 2)
            ]
        assert await texts(agent, "7f000002.addr.consul") == ["127.0.0.2"]
        assert await texts(agent, "com.example.orders.service.consul") == ["127.0.0.1"]


@pytest.mark.parametrize("address", ["web-1.node.consul", "xy.addr.consul", "x.consul"])
async def test_an_instance_may_have_a_name_of_the_zone_as_its_address(address):
    async with doors() as agent:
        register(agent, address=address, count=1)
        assert await texts(agent, "web.service.consul", "SRV") == [f"1 1 80 {address}."]


async def test_an_instance_at_the_name_of_a_member_is_at_its_address():
    async with doors() as agent:
        register(agent, address="A.node.dc1.consul.", count=1)
        assert await texts(agent, "web.service.consul") == ["127.0.0.1"]
        assert await texts(agent, "web.service.consul", "SRV") == ["1 1 80 7f000001.addr.consul."]


async def test_an_error_costs_one_answer_and_not_the_others(monkeypatch, caplog):
    async with doors() as agent:
        register(agent, count=1)
        with monkeypatch.context() as broken:
            broken.setattr(dns_answers, "_section", None)
            with trio.move_on_after(0.2):
                await ask(agent, "web.service.consul")
        assert "was not answered" in caplog.text
        assert await texts(agent, "web.service.consul") == ["127.0.0.1"]


async def test_members_are_listed_once_for_all_questions_about_others(monkeypatch):
    async with doors() as agent:
        listed, members = [], Services.members
        monkeypatch.setattr(Services, "members", lambda self: listed.append(1) or members(self))
        for n in range(5):
            for name in (f"x{n}.node.consul", f"{n}.2.0.192.in-addr.arpa"):
                assert (await ask(agent, name)).rcode() == dns.rcode.NXDOMAIN
        assert 0 < len(listed) < 5  # and again after a change


async def test_members_are_names_and_addresses():
    async with doors(name="Web-1.example.org", tags={"rack": "7", "long": "x" * 300}) as agent:
        name = "web-1.example.org.node.consul"
        assert await texts(agent, name) == ["127.0.0.1"]
        long = f'"long={"x" * 250}" "{"x" * 50}"'
        assert await texts(agent, name, "TXT") == [long, '"rack=7"']
        pointer = dns.reversename.from_address("127.0.0.1")
        assert await texts(agent, pointer, "PTR") == ["Web-1.example.org.node.consul."]
        assert await texts(agent, "consul", "NS") == ["ns.consul."]
        assert await texts(agent, "ns.consul") == ["127.0.0.1"]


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
async def test_what_is_not_there_may_not_be_kept(name, kind, code):
    async with doors() as agent:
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


async def test_names_above_names_exist():
    """Many resolvers ask for them first, and ask no further where there is no such name."""
    async with doors(name="a.rack7", cluster="fra") as agent:

        async def code(name, kind="A"):
            reply = await ask(agent, name, kind)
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
    async with doors(bind="[::1]:0") as agent:
        reply = await ask(agent, "0.0.0.0.ip6.arpa", "PTR")
        assert reply.rcode() == dns.rcode.NOERROR


async def test_instances_without_health_are_left_out_at_once():
    async with doors() as agent:
        register(agent, check={"ttl": "1m", "status": "passing"})
        assert len(await texts(agent, "web.service.consul")) == 3
        agent.node.services.report("service:web1", "critical")
        agent.node.services.report("service:web2", "warning")
        agent.node.services.maintenance("web3", "an update")

        async def one():
            return await texts(agent, "web.service.consul") == ["127.0.0.2"]

        await until(one)
        assert await texts(agent, "web.service.consul", "SRV") == ["1 1 80 7f000002.addr.consul."]


async def test_services_whose_names_differ_in_letter_case_alone_are_one_to_dns():
    async with doors() as agent:
        agent.node.services.register("Web", port=80, address="127.0.0.1")
        agent.node.services.register("web", port=81, address="127.0.0.2")
        assert await texts(agent, "WEB.service.consul") == ["127.0.0.1", "127.0.0.2"]
        agent.node.services.maintenance("web", "an update")

        async def one():
            return await texts(agent, "web.service.consul") == ["127.0.0.1"]

        await until(one)


async def test_a_program_that_registers_finds_itself_at_once():
    async with doors() as agent:
        services = agent.node._started().services
        zone = dns_zone.Zone(agent.node, "dc1")
        answers = dns_answers.Responder(zone, lambda: True, lambda: services.is_stale)
        query = dns.message.make_query("web.service.consul", "A").to_wire()
        for count in range(4):
            reply = dns.message.from_wire(answers.datagram(query))
            assert sum(map(len, reply.answer)) == count
            register(agent, count=count + 1)  # its followers are told when other tasks have run


async def test_an_answer_is_made_again_only_after_a_change_of_its_service(monkeypatch):
    async with doors() as agent:
        made, find = [], dns_zone.Zone.find
        monkeypatch.setattr(
            dns_zone.Zone, "find", lambda *args: made.append(str(args[1])) or find(*args)
        )

        async def after(change):
            """Which questions were answered anew after a change."""
            change()
            made.clear()
            for name in ("web", "x.web", "other"):
                await ask(agent, f"{name}.service.consul")
            return [name.split(".service")[0] for name in made]

        register = agent.node.services.register
        assert await after(lambda: register("web", tags=["x"])) == ["web", "x.web", "other"]
        assert await after(lambda: register("elsewhere", port=1)) == []
        assert await after(lambda: agent.node.services.maintenance("elsewhere")) == []
        assert await after(lambda: register("web", port=2, tags=["x"])) == ["web", "x.web"]
        assert await after(lambda: register("x.web")) == ["x.web"]
        assert await after(lambda: register("Other")) == ["other"]
        assert await after(lambda: agent.node.services.deregister("Other")) == ["other"]


async def test_only_so_many_answers_are_kept(monkeypatch):
    monkeypatch.setattr(dns_answers, "TEXTS_MAX", 20)
    made = dns_answers.Responder(NoZone(), lambda: True, lambda: False)
    sizes = []
    for number in range(50):
        made.datagram(dns.message.make_query(f"x{number}.example.org", "A").to_wire())
        sizes.append(len(made._kept))
    assert max(sizes) == 19
    assert sizes[-1] == 10


async def test_an_answer_has_the_question_as_it_was_asked():
    async with doors() as agent:
        register(agent)
        answers = dns_answers.Responder(
            dns_zone.Zone(agent.node, "dc1"), lambda: True, lambda: False
        )
        for number, name in enumerate(("web.service.consul.", "wEb.serVice.CONSUL.")):
            cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes([number] * 8))
            for kind in ("A", "SRV", "HTTPS", "TYPE97"):
                query = dns.message.make_query(name, kind, use_edns=0, options=[cookie])
                reply = dns.message.from_wire(answers.datagram(query.to_wire()))
                assert reply.question[0].to_text() == query.question[0].to_text()
                assert reply.id == query.id
                assert sum(map(len, reply.answer)) == (3 if kind in ("A", "SRV") else 0)
        assert len(answers._kept) == 4


async def test_each_srv_record_has_an_address_also_when_instances_share_one():
    async with doors() as agent:
        for n in range(3):
            address = "::1" if n == 2 else "127.0.0.1"
            agent.node.services.register("web", id=str(n), port=80 + n, address=address, weight=7)
        reply = await ask(agent, "web.service.consul", "SRV")
        assert [data.weight for data in reply.answer[0]] == [7] * 3
        assert sorted(str(rrset[0]) for rrset in reply.additional) == ["127.0.0.1", "::1"]
        assert await counted(agent, "web.service.consul", "SRV") == (3, 3)


async def counted(agent, name, kind):
    """The records of the answer and of the additional section, as the header counts them: the
    parser makes one of equal ones.
    """
    sock = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
    with sock, trio.fail_after(10):
        await sock.sendto(dns.message.make_query(name, kind).to_wire(), tuple(agent.dns))
        data = await sock.recv(4096)
    return int.from_bytes(data[6:8]), int.from_bytes(data[10:12])


async def test_an_answer_that_lacks_some_says_so_and_tcp_has_all():
    async with doors() as agent:
        register(agent, count=200)
        small = await ask(agent, "web.service.consul")
        assert small.flags & dns.flags.TC
        assert 20 < len(small.answer[0]) < 200
        assert len(small.to_wire()) <= 512
        whole = await ask(agent, "web.service.consul", payload=8192)
        assert not whole.flags & dns.flags.TC
        assert len(whole.answer[0]) == 200
        over_tcp = await ask(agent, "web.service.consul", "SRV", tcp=True)
        assert len(over_tcp.answer[0]) == 200


async def test_each_instance_is_the_first_one_as_often_as_any_other():
    async with doors() as agent:
        register(agent, count=4)
        first = Counter()
        for _ in range(400):
            reply = await ask(agent, "web.service.consul")
            first[str(reply.answer[0][0])] += 1
        assert len(first) == 4
        assert min(first.values()) > 50


async def test_a_host_with_a_name_is_referred_to():
    async with doors() as agent:
        agent.node.services.register("db", port=5432, address="db.example.org")
        assert await texts(agent, "db.service.consul") == ["db.example.org."]
        assert await texts(agent, "db.service.consul", "SRV") == ["1 1 5432 db.example.org."]
        agent.node.services.register("odd", port=1, address=f"{'x' * 70}.example.org")
        assert await texts(agent, "odd.service.consul") == []  # there is one, and DNS has no name
        agent.node.services.register("odd", id="2", port=1, address="127.0.0.1")
        assert await texts(agent, "odd.service.consul") == ["127.0.0.1"]
        assert await texts(agent, "odd.service.consul", "SRV") == ["1 1 1 7f000001.addr.consul."]


async def test_a_node_that_has_left_has_no_answer():
    async with doors() as agent:
        assert await texts(agent, "a.node.consul") == ["127.0.0.1"]
        assert await agent.get("kv/?keys") == []
        await agent.node.leave()
        assert (await ask(agent, "web.service.consul")).rcode() == dns.rcode.SERVFAIL
        assert (await agent.ask("GET", "catalog/services")).status == 500


async def test_an_answer_comes_from_the_address_that_was_asked():
    async with doors(dns="0.0.0.0:0") as agent:
        register(agent, count=1)
        for host in ("127.0.0.1", "127.0.0.9"):
            assert await texts(agent, "web.service.consul", host=host) == ["127.0.0.1"]
    async with doors(dns="[::]:0") as agent:
        register(agent, count=1)
        for host in ("127.0.0.9", "::1"):
            assert await texts(agent, "web.service.consul", host=host) == ["127.0.0.1"]


async def test_an_agent_that_does_not_know_the_others_yet_has_no_answer():
    async with doors(join=["127.0.0.1:1"]) as agent:
        reply = await ask(agent, "web.service.consul")
        assert reply.rcode() == dns.rcode.SERVFAIL


def answers(data, *, ready=True):
    """What is answered to any bytes by a zone without services."""
    return dns_answers.Responder(NoZone(), lambda: ready, lambda: False).datagram(data)


class NoZone:
    authority = None

    def find(self, name, kind):
        raise dns_answers.OtherZone


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda query: query.set_opcode(dns.opcode.STATUS), "NOTIMP"),
        (lambda query: query.use_edns(1), "BADVERS"),
        (lambda query: query.question.clear(), "FORMERR"),
        (lambda query: query.question.append(query.question[0]), "FORMERR"),
    ],
)
def test_a_message_that_is_no_plain_question_is_told_why(change, code):
    query = dns.message.make_query("web.service.consul", "A")
    change(query)
    reply = dns.message.from_wire(answers(query.to_wire()))
    assert (dns.rcode.to_text(reply.rcode()), reply.id) == (code, query.id)


def test_answers_are_not_answered():
    query = dns.message.make_query("web.service.consul", "A")
    assert answers(dns.message.make_response(query).to_wire()) is None
    assert answers(b"short") is None


@given(st.binary(min_size=12, max_size=100))
def test_any_bytes_get_an_answer_or_none(data):
    reply = answers(data)
    if data[2] & 0x80:
        assert reply is None
    else:
        assert reply[:2] == data[:2]
        assert reply[2] & 0x80


class NoNode:
    """A node that has one service and is alone."""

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
def test_any_name_has_records_or_none(parts, top, kind):
    name = dns.name.Name([*filter(None, parts), *top, b""])
    with suppress(dns_zone.NoSuchName):
        found = dns_zone.Zone(NoNode(), "dc1").find(name, dns.rdatatype.from_text(kind))
        assert isinstance(found, list)
