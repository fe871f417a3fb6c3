"""Tests for `dns+srv://` seeds, using a real name server on loopback."""

import socket
import threading
from functools import partial

import dns.message
import dns.resolver
import dns.rrset
import pytest

from coterie.gossip import Address
from coterie.node import Config, ConfigError
from coterie.node.network.addresses import split_join
from coterie.node.network.seeds import Resolver
from coterie.node.network.srv_records import query_srv


@pytest.fixture
def name_server(monkeypatch):
    """Run a name server, and yield the mutable dict of records that it serves."""
    records = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))

        def serve():
            while (received := sock.recvfrom(4096))[0]:
                question = dns.message.from_wire(received[0])
                entry = question.question[0]
                answer = dns.message.make_response(question)
                found = records.get(entry.name.to_text(omit_final_dot=True))
                if found is None:
                    answer.set_rcode(dns.rcode.NXDOMAIN)
                elif entry.rdtype == dns.rdatatype.SRV:
                    answer.answer = [dns.rrset.from_text(entry.name, 0, "IN", "SRV", *found)]
                sock.sendto(answer.to_wire(), received[1])

        thread = threading.Thread(target=serve)
        thread.start()
        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers, resolver.port, resolver.search = (
            ["127.0.0.1"],
            sock.getsockname()[1],
            [],
        )
        monkeypatch.setattr(dns.resolver, "Resolver", lambda: resolver)
        yield records
        sock.sendto(b"", sock.getsockname())
        thread.join()


def test_srv_targets_are_ordered_by_priority_and_weight(name_server):
    name_server["_coterie._udp.shop.test"] = ["2 0 7 b.test.", "1 1 8 c.test.", "1 9 9 a.test."]
    expected = [("a.test", 9), ("c.test", 8), ("b.test", 7)]
    assert query_srv("_coterie._udp.shop.test") == query_srv("shop.test") == expected
    name_server["shop.test"] = ["0 0 5 d.test."]
    assert query_srv("shop.test") == [("d.test", 5)]


@pytest.mark.parametrize("records", [None, [], ["0 0 0 ."]])
def test_name_without_srv_records_raises(name_server, records):
    if records is not None:
        name_server["_no._udp.test"] = records or ["0 0 0 ."]
    with pytest.raises(OSError, match=r"_no\._udp\.test has no SRV records"):
        query_srv("_no._udp.test")


async def test_srv_seed_resolves_its_targets(name_server):
    name_server["_x._udp.test"] = ["0 0 7 127.0.0.1.", "0 0 8 localhost."]
    found = await Resolver().resolve(*split_join("dns+srv://_x._udp.test"))
    assert Address("127.0.0.1", 8) in found


def test_invalid_srv_name_or_missing_dnspython_is_rejected(monkeypatch):
    for text in ("dns+srv://", "dns+srv://a:7847", "dns+srv://10.0.0.1", "dns+srv://a/b"):
        with pytest.raises(ConfigError, match="is not a DNS name"):
            Config(join=[text])
    monkeypatch.setattr("coterie.node.network.addresses.find_spec", partial(lambda _: None))
    with pytest.raises(ConfigError, match="pip install 'dnspython"):
        Config(join=["dns+srv://a"])
