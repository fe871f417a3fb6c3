"""The `ports` setting keeps the UDP traffic of a local group within a range of ports."""

import socket
from contextlib import closing

import pytest
import trio

from coterie import BlockingNode, Config, Node
from coterie.node import ConfigError, StartError
from coterie.node.system import System
from tests.ports import reserve_ports


def test_processes_bind_within_the_range_until_it_is_exhausted(application):
    ports = reserve_ports(3)
    settings = Config.local(application, ports=f"{ports[0]}-{ports[-1]}")
    with BlockingNode(settings) as first, BlockingNode(settings) as second:
        assert [first.address.port, second.address.port] == ports[1:]
        with pytest.raises(StartError, match=f"no UDP port is free in the range {settings.ports}"):
            BlockingNode(settings).start()


async def test_join_requests_go_from_the_range_to_its_first_port(application, monkeypatch):
    ports, temporary = reserve_ports(2), []
    monkeypatch.setattr(System, "temporary_socket", lambda _, sock: temporary.append(sock))
    settings = Config.local(application, ports=f"{ports[0]}-{ports[1]}", join=["127.0.0.1"])
    with closing(trio.socket.socket(type=socket.SOCK_DGRAM)) as seed, trio.fail_after(30):
        await seed.bind(("127.0.0.1", ports[0]))
        async with Node(settings):
            assert {(await seed.recvfrom(2048))[1][1] for _ in range(5)} == {ports[1]}
    assert not temporary


@pytest.mark.parametrize("ports", ["21000", "21000-21000", "0-5", "9-3", "1-65536", 21000, ""])
def test_invalid_port_range_is_rejected(ports):
    with pytest.raises(ConfigError, match="ports: must be a range"):
        Config.local("shop", ports=ports)


def test_port_range_requires_an_application_without_a_fixed_port():
    with pytest.raises(ConfigError, match="ports: requires an application"):
        Config(ports="21000-21015")
    with pytest.raises(ConfigError, match="ports: cannot be combined"):
        Config.local("shop", ports="21000-21015", bind="127.0.0.1:7000")
