"""Tests for IPv4, IPv6 and dual-stack sockets, and for choosing the advertised address."""

import select
import socket

import pytest
import trio

from coterie.gossip import Address
from coterie.gossip.member import canonical_ip
from coterie.node import Config, ConfigError, MemberFailed, Node
from coterie.node.driver import turns
from coterie.node.network import udp
from coterie.node.network.udp import (
    bind,
    can_send,
    choose_advertised_host,
    is_local,
    source_address_for,
    unmap_address,
)
from tests.namespaces import networks, run_in_namespace


def has_ipv6():
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            sock.bind(("::1", 0))
    except OSError:
        return False
    return True


ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 address")


@ipv6
def test_dual_stack_socket_uses_unmapped_addresses():
    with bind(Address("::", 0)) as dual, bind(Address("127.0.0.1", 0)) as v4:
        dual.setblocking(True)
        v4.setblocking(True)
        for sock in (dual, v4):
            sock.settimeout(5)
        port = dual.getsockname()[1]
        v4.sendto(b"to both", ("127.0.0.1", port))
        data, source = dual.recvfrom(100)
        assert (data, source[:2]) == (b"to both", v4.getsockname())
        dual.sendto(b"to IPv4", Address(*source[:2]))
        assert v4.recvfrom(100) == (b"to IPv4", ("127.0.0.1", port))
        with bind(Address("::1", 0)) as v6:
            v6.settimeout(5)
            dual.sendto(b"to IPv6", Address(*v6.getsockname()[:2]))
            data, source = v6.recvfrom(100)
            assert (data, source[:2]) == (b"to IPv6", ("::1", port))


def test_addresses_are_normalized():
    assert (
        unmap_address("::ffff:10.0.0.5")
        == canonical_ip("::ffff:a00:5")
        == canonical_ip("10.0.0.5")
        == "10.0.0.5"
    )
    assert unmap_address("fd00::5") == canonical_ip("fd00:0::5") == "fd00::5"


def test_can_send_requires_the_same_family_or_a_dual_stack_socket():
    v4, v6 = Address("10.0.0.1", 1), Address("fd00::1", 1)
    assert can_send(Address("::", 1), v4)
    assert can_send(Address("::", 1), v6)
    assert not can_send(Address("0.0.0.0", 1), v6)
    assert not can_send(v6, v4)


def test_specific_bind_address_is_advertised():
    assert choose_advertised_host(Address("127.0.0.3", 1), [Address("10.0.0.1", 1)]) == "127.0.0.3"


def test_is_local_recognizes_addresses_of_this_host():
    assert is_local("127.0.0.1")
    assert is_local("127.0.0.2")
    assert is_local("0.0.0.0")
    assert not is_local("192.0.2.77")
    assert source_address_for("127.0.0.1") == "127.0.0.1"


@ipv6
@pytest.mark.skipif(not hasattr(select, "epoll"), reason="two addresses require epoll")
@pytest.mark.parametrize("addresses", ["127.0.0.1:0", "127.0.0.1:0,[::1]:0"])
async def test_busy_node_caps_slices_and_extends_its_turn(addresses, monkeypatch):
    extended = trio.Event()
    extend = turns.Turns._extend_turn

    def extend_and_record(self, seconds):
        extend(self, seconds)
        extended.set()

    monkeypatch.setattr(turns.Turns, "_extend_turn", extend_and_record)
    monkeypatch.setattr(turns, "MIN_LONG_STEP_NS", 0)
    async with Node(Config(name="busy", bind=addresses, secret="s", profile="local")) as node:
        assert node._runtime.peer.components.pacer.max_slices == turns.MAX_SLICES_PER_DRAIN
        entries = node.map("m")
        with trio.fail_after(30):
            while not extended.is_set():
                for number in range(2000):
                    entries[str(number)] = trio.current_time()
                node._runtime.driver.wake()
                await trio.lowlevel.checkpoint()


@ipv6
async def test_dual_stack_member_bridges_ipv4_and_ipv6_members():
    def config(name, bind_to, *join):
        return Config(name=name, bind=bind_to, join=join, secret="between us", profile="local")

    async with Node(config("both", "[::]:0")) as dual:
        port, failed = dual.address.port, []
        v4 = Node(config("old", "127.0.0.1:0", f"127.0.0.1:{port}"))
        v6 = Node(config("new", "[::1]:0", f"[::1]:{port}"))
        async with v4, v6, trio.open_nursery() as nursery:
            for node in (dual, v4, v6):
                nursery.start_soon(record_failures, node, failed)
            with trio.fail_after(10):
                while not all(len(node.members()) == 3 for node in (dual, v4, v6)):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            v4.counter("visits").increment()
            v6.counter("visits").increment()
            with trio.fail_after(10):
                while dual.counter("visits").value != 2 or v4.counter("visits").value != 2:  # noqa: ASYNC110
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        assert failed == []


async def record_failures(node, failed):
    async for event in node.events():
        if isinstance(event, MemberFailed):
            failed.append((node.name, event.member.name))


# Tests in isolated network namespaces, from which no packet can leave.


ADVERTISE_PROGRAM = """
    import json, trio
    from coterie.node import Config, Node

    async def advertised(bind, join):
        config = Config(name="a", bind=bind, join=join, secret="s", ready_timeout=0)
        async with Node(config) as node:
            return str(node.address)

    print(json.dumps([trio.run(advertised, *case) for case in {cases!r}]))
"""

TWO_SUBNETS = """address add 10.9.0.5/24 dev one
address add 10.8.0.5/24 dev two
address add fd00:8::5/64 dev two nodad
route add default via 10.9.0.254"""


@networks
def test_advertised_address_follows_the_route_to_the_seeds():
    cases = [
        ("0.0.0.0:7847", ["10.8.0.6:7847"]),
        ("0.0.0.0:7847", ["10.9.0.6:7847"]),
        ("0.0.0.0:7847", ["10.8.0.5:7847"]),
        ("0.0.0.0:7847", ["127.0.0.1:1"]),
        ("0.0.0.0:7847", ["0.0.0.0:7847"]),
        ("0.0.0.0:7847", []),
        ("[::]:7847", ["10.8.0.6:7847"]),
        ("[::]:7847", ["[fd00:8::6]:7847"]),
        ("[::]:7847", []),
    ]
    assert run_in_namespace(TWO_SUBNETS, ADVERTISE_PROGRAM.format(cases=cases)) == [
        "10.8.0.5:7847",
        "10.9.0.5:7847",
        "10.8.0.5:7847",
        "10.9.0.5:7847",
        "10.9.0.5:7847",
        "10.9.0.5:7847",
        "10.8.0.5:7847",
        "[fd00:8::5]:7847",
        "10.9.0.5:7847",
    ]


@networks
def test_interface_address_is_advertised_without_a_default_route():
    cases = [
        ("0.0.0.0:7847", ["10.8.0.6:7847"]),
        ("0.0.0.0:7847", []),
        ("[::]:7847", []),
        ("[::]:7847", ["10.9.0.6:7847"]),
    ]
    setup = """address add 10.9.0.5/24 dev one
        address add 10.8.0.5/24 dev two
        address add fd00:8::5/64 dev two nodad"""
    found = run_in_namespace(setup, ADVERTISE_PROGRAM.format(cases=cases))
    assert found == ["10.8.0.5:7847", found[1], "[fd00:8::5]:7847", "10.9.0.5:7847"]
    assert found[1] in ("10.8.0.5:7847", "10.9.0.5:7847")


@networks
def test_host_without_a_network_advertises_loopback():
    cases = [("0.0.0.0:7847", []), ("[::]:7847", ["10.9.0.6:7847"])]
    found = run_in_namespace(
        "link set one down\nlink set two down", ADVERTISE_PROGRAM.format(cases=cases)
    )
    assert found == ["127.0.0.1:7847", "[::1]:7847"]


@networks
def test_loopback_member_warns_about_remote_seeds():
    code = """
        import json, logging, trio
        from coterie.node import Config, Node

        messages = []
        handler = logging.Handler()
        handler.emit = lambda record: messages.append(record.getMessage())
        logging.getLogger("coterie").addHandler(handler)

        async def join():
            config = Config(bind="127.0.0.1:7847", join=["10.9.0.6:7847"], ready_timeout=0)
            async with Node(config):
                pass

        trio.run(join)
        print(json.dumps(messages))
    """
    messages = run_in_namespace("address add 10.9.0.5/24 dev one", code)
    assert len(messages) == 1
    assert messages[0].startswith(
        "10.9.0.6:7847 cannot be reached from here with the loopback address 127.0.0.1:7847"
    )


@networks
def test_node_warns_once_when_its_address_is_removed():
    code = """
        import json, logging, subprocess, trio
        from coterie.node import Config, Node
        from coterie.node.configuration.key_derivation import new_secret

        async def main():
            messages = []
            found = trio.Event()
            handler = logging.Handler()
            handler.emit = lambda record: (messages.append(record.getMessage()), found.set())
            logging.getLogger("coterie").addHandler(handler)
            settings = {"bind": "10.9.0.5:7847", "join": ["10.9.0.6:7847"], "ready_timeout": 0}
            async with Node(Config(name="a", secret=new_secret(), **settings)):
                subprocess.run("ip address del 10.9.0.5/24 dev one".split(), check=True)
                with trio.move_on_after(20):
                    await found.wait()
                await trio.sleep(1.5)  # Let further join requests fail.
            return messages

        print(json.dumps(trio.run(main)))
    """
    messages = run_in_namespace("address add 10.9.0.5/24 dev one", code)
    assert len(messages) == 1
    assert messages[0].startswith("this host no longer has the address 10.9.0.5")


@networks
def test_is_local_is_not_fooled_by_ip_nonlocal_bind():
    code = """
        import json
        from pathlib import Path
        from coterie.node.network.udp import is_local

        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")
        hosts = ["10.9.0.5", "10.9.0.6", "127.0.0.1", "192.0.2.77"]
        print(json.dumps([is_local(host) for host in hosts]))
    """
    found = run_in_namespace("address add 10.9.0.5/24 dev one", code)
    assert found == [True, False, True, False]


@networks
def test_service_address_is_contacted_but_not_advertised():
    setup = """address add 10.9.0.5/24 dev one
    address add 10.9.1.5/24 dev two
    address add 10.96.0.10/32 dev lo
    address add 10.96.0.11/32 dev two-far"""
    code = """
        import json, trio
        from coterie.node import Config, Node

        async def main():
            join = ["10.96.0.10", "10.96.0.11", "10.9.1.5"]
            config = Config(name="a", bind="0.0.0.0", secret="s", join=join, ready_timeout=0)
            async with Node(config) as node:
                # The requests arrive at the node itself, but a retry may reach another member.
                with trio.fail_after(8):
                    while not node._runtime.peer.joined:
                        await trio.sleep(0.01)
                assert not node.readiness.ready
                contacted = node._runtime.peer.components.reconnect.addresses.names
                return [node.address.host, [address.host for address in contacted]]

        print(json.dumps(trio.run(main)))
    """
    assert run_in_namespace(setup, code) == ["10.9.1.5", ["10.96.0.10", "10.96.0.11"]]


def test_unusable_ipv6_addresses_are_skipped_and_stable_addresses_come_first(tmp_path, monkeypatch):
    flags = {
        1: udp.IFA_F_TENTATIVE,
        2: udp.IFA_F_TENTATIVE | udp.IFA_F_DADFAILED,
        3: udp.IFA_F_DEPRECATED,
        4: udp.IFA_F_TEMPORARY,
        5: 0x80,
    }
    lines = [f"fd{host:030x} 02 40 00 {flag:02x}  test0\n" for host, flag in flags.items()]
    (tmp_path / "if_inet6").write_text("".join(lines))
    monkeypatch.setattr(udp, "IPV6_ADDRESSES_PATH", tmp_path / "if_inet6")
    assert udp.interface_addresses("test0") == ["fd00::5", "fd00::4", "fd00::3"]


@networks
@pytest.mark.parametrize("bind", ["one", "[fd00::5]"])
def test_node_waits_for_duplicate_address_detection(bind):
    code = f"""
        import json, subprocess, trio
        from coterie.node import Config, Node

        async def main():
            subprocess.run("ip address add fd00::5/64 dev one".split(), check=True)
            async with Node(Config(name="a", bind={bind!r}, secret="s")) as node:
                return node.address.host

        print(json.dumps(trio.run(main)))
    """
    assert run_in_namespace("", code) == "fd00::5"


@networks
def test_temporary_ipv6_address_is_not_advertised():
    code = """
        import json, subprocess
        from pathlib import Path
        from coterie.gossip import Address
        from coterie.node.network import udp

        Path("/proc/sys/net/ipv6/conf/one/use_tempaddr").write_text("2")
        Path("/proc/sys/net/ipv6/conf/one/accept_dad").write_text("0")
        subprocess.run("ip address add fd00::5/64 dev one mngtmpaddr".split(), check=True)
        udp.wait_while_tentative(lambda each: each.interface == "one")
        hosts = [host for host in udp.interface_addresses("one") if host.startswith("fd00")]
        chosen = udp.choose_advertised_host(Address("::", 7847), [Address("fd00::6", 7847)])
        print(json.dumps([len(hosts), hosts[0], chosen]))
    """
    assert run_in_namespace("", code) == [2, "fd00::5", "fd00::5"]


# Tests with several bind addresses.

BIND_PROGRAM = """
    import json
    from coterie.node import Config
    print(json.dumps([[str(at) for at in Config(bind=bind, secret="s").bind_addresses]
                      for bind in {binds!r}]))
"""

DUAL_STACK_SETUP = """address add 10.9.0.5/24 dev one
address add fd00::5/64 dev one nodad
address add 10.9.1.5/24 dev two"""


@networks
def test_interface_name_expands_to_its_addresses():
    binds = ["one", "one:1", "two", "lo", "10.9.0.5,[fd00::5]:2", "0.0.0.0, [::]"]
    assert run_in_namespace(DUAL_STACK_SETUP, BIND_PROGRAM.format(binds=binds)) == [
        ["10.9.0.5:7847", "[fd00::5]:7847"],
        ["10.9.0.5:1", "[fd00::5]:1"],
        ["10.9.1.5:7847"],
        ["127.0.0.1:7847", "[::1]:7847"],
        ["10.9.0.5:7847", "[fd00::5]:2"],
        ["[::]:7847"],
    ]


JOIN_PROGRAM = """
    import json, time, trio
    from coterie.node import Config, Node

    async def main():
        first = {first}
        async with Node(Config(name="a", bind=first, secret="s", profile="local")) as a:
            join = {join}
            second = Config(name="b", bind={second}, join=[join], secret="s", profile="local")
            async with Node(second) as b:
                with trio.fail_after(20):
                    while len(a.members()) + len(b.members()) < 4 or not b.readiness.ready:
                        await trio.sleep(0.01)
                both = a.members()
                print(json.dumps([[str(m.address), str(m.second_address), m.state] for m in both]))

    trio.run(main)
"""


@networks
def test_members_with_two_addresses_advertise_both():
    code = JOIN_PROGRAM.format(first="'one:1'", join="'[fd00::5]:1'", second="'one:2'")
    assert run_in_namespace(DUAL_STACK_SETUP, code) == [
        ["10.9.0.5:1", "[fd00::5]:1", "alive"],
        ["10.9.0.5:2", "[fd00::5]:2", "alive"],
    ]


@networks
def test_members_join_over_link_local_addresses():
    first, second = "'[fe80::5%one]:1'", "'[fe80::5%one]:2'"
    code = JOIN_PROGRAM.format(first=first, join=first, second=second)
    found = run_in_namespace("address add fe80::5/64 dev one nodad scope link", code)
    assert found == [["[fe80::5]:1", "None", "alive"], ["[fe80::5]:2", "None", "alive"]]


def test_invalid_address_combinations_are_rejected():
    with pytest.raises(ConfigError, match="two addresses of the same family"):
        Config(bind="127.0.0.1,127.0.0.2")
    with pytest.raises(ConfigError, match=r"link-local; .*%"):
        Config(bind="fe80::1", secret="s")
    with pytest.raises(ConfigError, match="reachable only from a link-local address"):
        Config(join=["fe80::1%eth0"])


LOSE_IPV4_PROGRAM = """
    import json, subprocess, trio
    from coterie.node import Config, MemberFailed, MemberLeft, Node

    def config(name, port, *join):
        return Config(name=name, bind=f"one:{port}", join=join, secret="s", profile="local")

    async def until(condition):
        with trio.fail_after(20):
            while not condition():
                await trio.sleep(0.01)

    async def main():
        async with Node(config("a", 1)) as a, Node(config("b", 2, "10.9.0.5:1")) as b:
            await until(lambda: a.converged() and len(b.members()) == 2)
            events = a.events()
            subprocess.run(["ip", "address", "del", "10.9.0.5/24", "dev", "one"], check=True)
            answered = a.statistics().probes["answered"]
            a.counter("x").increment()
            b.counter("x").increment()
            await until(lambda: a.counter("x").value == b.counter("x").value == 2)
            await until(lambda: a.statistics().probes["answered"] > answered + 5)
            await b.leave()
            async for event in events:
                assert not isinstance(event, MemberFailed)
                if isinstance(event, MemberLeft):
                    break
            print(json.dumps([member.state for member in a.members()]))

    trio.run(main)
"""


@networks
def test_members_fail_over_to_ipv6_when_ipv4_is_removed():
    assert run_in_namespace(DUAL_STACK_SETUP, LOSE_IPV4_PROGRAM) == ["alive", "left"]
