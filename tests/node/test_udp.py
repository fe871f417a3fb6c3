"""Sockets for both address families, and the addresses that a machine has and announces."""

import json
import os
import shutil
import socket
import subprocess
import sys
import textwrap

import pytest
import trio

from coterie.gossip import Address
from coterie.node import Config, ConfigError, MemberFailed, Node
from coterie.node.network.udp import (
    advertised,
    bind,
    can_send,
    is_local,
    normal,
    plain,
    source_towards,
)


def has_ipv6():
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            sock.bind(("::1", 0))
    except OSError:
        return False
    return True


ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 address")


@ipv6
def test_a_socket_for_both_families_has_each_address_in_its_usual_form():
    with bind(Address("::", 0)) as both, bind(Address("127.0.0.1", 0)) as old:
        both.setblocking(True)
        old.setblocking(True)
        for sock in (both, old):
            sock.settimeout(5)
        port = both.getsockname()[1]
        old.sendto(b"to both", ("127.0.0.1", port))
        data, source = both.recvfrom(100)
        assert (data, source[:2]) == (b"to both", old.getsockname())
        both.sendto(b"to the old one", Address(*source[:2]))
        assert old.recvfrom(100) == (b"to the old one", ("127.0.0.1", port))
        with bind(Address("::1", 0)) as new:
            new.settimeout(5)
            both.sendto(b"to the new one", Address(*new.getsockname()[:2]))
            data, source = new.recvfrom(100)
            assert (data, source[:2]) == (b"to the new one", ("::1", port))


def test_forms_of_addresses():
    assert plain("::ffff:10.0.0.5") == normal("::ffff:a00:5") == normal("10.0.0.5") == "10.0.0.5"
    assert plain("fd00::5") == normal("fd00:0::5") == "fd00::5"


def test_a_socket_sends_to_its_own_family_or_to_both():
    old, new = Address("10.0.0.1", 1), Address("fd00::1", 1)
    assert can_send(Address("::", 1), old)
    assert can_send(Address("::", 1), new)
    assert not can_send(Address("0.0.0.0", 1), new)
    assert not can_send(new, old)


def test_an_address_that_was_bound_is_announced():
    assert advertised(Address("127.0.0.3", 1), [Address("10.0.0.1", 1)]) == "127.0.0.3"


def test_the_addresses_of_this_machine():
    assert is_local("127.0.0.1")
    assert is_local("127.0.0.2")
    assert is_local("0.0.0.0")
    assert not is_local("192.0.2.77")
    assert source_towards("127.0.0.1") == "127.0.0.1"


@ipv6
async def test_members_of_one_family_stay_with_one_that_has_both():
    def config(name, where, *join):
        return Config(name=name, bind=where, join=join, secret="between us", profile="local")

    async with Node(config("both", "[::]:0")) as both:
        port, failed = both.address.port, []
        old = Node(config("old", "127.0.0.1:0", f"127.0.0.1:{port}"))
        new = Node(config("new", "[::1]:0", f"[::1]:{port}"))
        async with old, new, trio.open_nursery() as nursery:
            for node in (both, old, new):
                nursery.start_soon(note_failures, node, failed)
            with trio.fail_after(10):
                while not all(len(node.members()) == 3 for node in (both, old, new)):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            old.counter("visits").increment()
            new.counter("visits").increment()
            with trio.fail_after(10):
                while both.counter("visits").value != 2 or old.counter("visits").value != 2:  # noqa: ASYNC110
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        assert failed == []


async def note_failures(node, failed):
    async for event in node.events():
        if isinstance(event, MemberFailed):
            failed.append((node.name, event.member.name))


# On machines that the tests make: networks of their own, in which nothing leaves.

UNSHARE = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]), "--net"]


def can_make_networks():
    if shutil.which("unshare") is None or shutil.which("ip") is None:
        return False
    return (
        subprocess.run([*UNSHARE, "ip", "link"], capture_output=True, check=False).returncode == 0
    )


networks = pytest.mark.skipif(
    not can_make_networks(), reason="networks cannot be made here: it takes Linux, ip and rights"
)


def on_a_machine(setup, code):
    """What a program prints on a machine with the network cards `one` and `two`."""
    cards = [f"link add {card} type veth peer name {card}-far" for card in ("one", "two")]
    up = [f"link set {card} up" for card in ("lo", "one", "one-far", "two", "two-far")]
    script = " && ".join(f"ip {line}" for line in (*cards, *up, *setup.strip().splitlines()))
    program = textwrap.dedent(code)
    done = subprocess.run(
        [*UNSHARE, "sh", "-c", f'{script} && exec "$0" -P -c "$1"', sys.executable, program],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


ANNOUNCED = """
    import json, trio
    from coterie.node import Config, Node

    async def announced(bind, join):
        config = Config(name="a", bind=bind, join=join, secret="s")
        async with Node(config) as node:
            return str(node.address)

    print(json.dumps([trio.run(announced, *case) for case in {cases!r}]))
"""

TWO_CARDS = """address add 10.9.0.5/24 dev one
address add 10.8.0.5/24 dev two
address add fd00:8::5/64 dev two nodad
route add default via 10.9.0.254"""


@networks
def test_the_address_that_leads_to_the_join_addresses_is_announced():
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
    assert on_a_machine(TWO_CARDS, ANNOUNCED.format(cases=cases)) == [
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
def test_without_a_default_route_there_are_still_addresses():
    cases = [
        ("0.0.0.0:7847", ["10.8.0.6:7847"]),
        ("0.0.0.0:7847", []),
        ("[::]:7847", []),
        ("[::]:7847", ["10.9.0.6:7847"]),
    ]
    setup = """address add 10.9.0.5/24 dev one
        address add 10.8.0.5/24 dev two
        address add fd00:8::5/64 dev two nodad"""
    found = on_a_machine(setup, ANNOUNCED.format(cases=cases))
    assert found == ["10.8.0.5:7847", found[1], "[fd00:8::5]:7847", "10.9.0.5:7847"]
    assert found[1] in ("10.8.0.5:7847", "10.9.0.5:7847")


@networks
def test_a_machine_without_a_network_announces_loopback():
    cases = [("0.0.0.0:7847", []), ("[::]:7847", ["10.9.0.6:7847"])]
    found = on_a_machine("link set one down\nlink set two down", ANNOUNCED.format(cases=cases))
    assert found == ["127.0.0.1:7847", "[::1]:7847"]


@networks
def test_a_member_for_its_own_machine_says_that_others_are_out_of_reach():
    code = """
        import json, logging, trio
        from coterie.node import Config, Node

        said = []
        handler = logging.Handler()
        handler.emit = lambda record: said.append(record.getMessage())
        logging.getLogger("coterie").addHandler(handler)

        async def join():
            async with Node(Config(name="a", bind="127.0.0.1:7847", join=["10.9.0.6:7847"])):
                pass

        trio.run(join)
        print(json.dumps(said))
    """
    said = on_a_machine("address add 10.9.0.5/24 dev one", code)
    assert len(said) == 1
    assert said[0].startswith("10.9.0.6:7847 cannot be reached from here with 127.0.0.1:7847")


@networks
def test_a_node_says_that_its_machine_has_lost_its_address():
    code = """
        import json, logging, subprocess, trio
        from coterie.node import Config, Node
        from coterie.node.key_derivation import new_secret

        async def main():
            said = []
            found = trio.Event()
            handler = logging.Handler()
            handler.emit = lambda record: (said.append(record.getMessage()), found.set())
            logging.getLogger("coterie").addHandler(handler)
            settings = {"bind": "10.9.0.5:7847", "join": ["10.9.0.6:7847"]}
            async with Node(Config(name="a", secret=new_secret(), **settings)):
                subprocess.run("ip address del 10.9.0.5/24 dev one".split(), check=True)
                with trio.move_on_after(20):
                    await found.wait()
                await trio.sleep(1.5)  # further calls fail
            return said

        print(json.dumps(trio.run(main)))
    """
    said = on_a_machine("address add 10.9.0.5/24 dev one", code)
    assert len(said) == 1
    assert said[0].startswith("this machine no longer has the address 10.9.0.5")


@networks
def test_addresses_that_can_be_bound_everywhere_are_not_taken_for_local():
    code = """
        import json
        from pathlib import Path
        from coterie.node.network.udp import is_local

        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")
        hosts = ["10.9.0.5", "10.9.0.6", "127.0.0.1", "192.0.2.77"]
        print(json.dumps([is_local(host) for host in hosts]))
    """
    found = on_a_machine("address add 10.9.0.5/24 dev one", code)
    assert found == [True, False, True, False]


# Several addresses at once.

BOUND = """
    import json
    from coterie.node import Config
    print(json.dumps([[str(at) for at in Config(bind=bind, secret="s").bind_addresses]
                      for bind in {binds!r}]))
"""

CARDS = """address add 10.9.0.5/24 dev one
address add fd00::5/64 dev one nodad
address add 10.9.1.5/24 dev two"""


@networks
def test_a_network_card_stands_for_its_addresses():
    binds = ["one", "one:1", "two", "lo", "10.9.0.5,[fd00::5]:2", "0.0.0.0, [::]"]
    assert on_a_machine(CARDS, BOUND.format(binds=binds)) == [
        ["10.9.0.5:7847", "[fd00::5]:7847"],
        ["10.9.0.5:1", "[fd00::5]:1"],
        ["10.9.1.5:7847"],
        ["127.0.0.1:7847", "[::1]:7847"],
        ["10.9.0.5:7847", "[fd00::5]:2"],
        ["[::]:7847"],
    ]


MEETING = """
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
def test_members_at_two_addresses_meet_and_tell_both():
    code = MEETING.format(first="'one:1'", join="'[fd00::5]:1'", second="'one:2'")
    assert on_a_machine(CARDS, code) == [
        ["10.9.0.5:1", "[fd00::5]:1", "alive"],
        ["10.9.0.5:2", "[fd00::5]:2", "alive"],
    ]


@networks
def test_members_meet_at_link_local_addresses():
    first, second = "'[fe80::5%one]:1'", "'[fe80::5%one]:2'"
    code = MEETING.format(first=first, join=first, second=second)
    found = on_a_machine("address add fe80::5/64 dev one nodad scope link", code)
    assert found == [["[fe80::5]:1", "None", "alive"], ["[fe80::5]:2", "None", "alive"]]


def test_addresses_of_two_kinds_alone_go_together():
    with pytest.raises(ConfigError, match="two addresses of one kind"):
        Config(bind="127.0.0.1,127.0.0.2")
    with pytest.raises(ConfigError, match=r"link-local; .*%"):
        Config(bind="fe80::1", secret="s")
    with pytest.raises(ConfigError, match="reached from such an address alone"):
        Config(join=["fe80::1%eth0"])


WITHOUT_IPV4 = """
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
def test_members_go_on_over_ipv6_when_ipv4_is_gone():
    assert on_a_machine(CARDS, WITHOUT_IPV4) == ["alive", "left"]
