"""Groups on several machines: members of each hold two ports for the calls of the others."""

import socket
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from coterie.gossip import Address, Peer, Transmit
from coterie.gossip.members.reconnect import CommonPorts
from coterie.node import Node
from coterie.node.key_derivation import cluster_key
from coterie.node.local_group import well_known_port as common_port
from coterie.node.local_group.slots import Places
from coterie.node.local_group.well_known_port import CommonPort, common_ports
from tests.node import test_node
from tests.node.test_udp import UNSHARE, networks
from tests.node.workers import clean_up

MACHINES = """
import os, subprocess, sys
from contextlib import ExitStack
from tests.node.workers import Worker, meet
from tests.node.waiting import until

SETTINGS = {"join": ["10.9.0.1"], "secret": "between us"}

def machine(stack, number):
    '''A machine with the card `card-NUMBER`; the beginning of commands that run there.'''
    holder = stack.enter_context(subprocess.Popen(["unshare", "--net", "sleep", "100"]))
    stack.callback(holder.kill)
    def network(pid):
        return os.readlink(f"/proc/{pid}/ns/net")
    until(lambda: network(holder.pid) != network("self"))
    within = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
    card = f"card-{number}"
    subprocess.run(["ip", "link", "set", card, "netns", str(holder.pid)], check=True)
    for line in (f"address add 10.9.0.{number}/24 dev {card}", f"link set {card} up"):
        subprocess.run([*within, "ip", *line.split()], check=True)
    subprocess.run([*within, "ip", "link", "set", "lo", "up"], check=True)
    return within

with ExitStack() as stack:
    link = "ip link add card-1 type veth peer name card-2"
    subprocess.run(link.split(), check=True)
    one, two = machine(stack, 1), machine(stack, 2)

    def start(within, application=sys.argv[1]):
        worker = Worker(application, within=within, **SETTINGS)
        stack.callback(worker.close)
        return worker
"""

ONE_APPLICATION = """
    first = start(one)
    until(lambda: first.alive)  # so it has the port
    second, third, fourth = start(one), start(two), start(two)
    meet([first, second, third, fourth])
    for worker in (first, third, fourth):
        worker.kill()
    # No member of the second machine is left, so this one has to get through the port.
    fifth = start(two)
    until(lambda: {second.name, fifth.name} <= {*second.alive} & {*fifth.alive})
    print("met")
"""

TWO_APPLICATIONS = """
    for application in sys.argv[1:]:
        meet([start(within, application) for within in (one, two)])
    # Agents are started with default ports beside them: one on a machine, and no second one.
    agent = "from coterie.node import *; from coterie.node.network.udp import bind_all;"
    agent += "agents = [bind_all(Config().bind_addresses) for _ in range(2)]"
    done = subprocess.run([*one, sys.executable, "-c", agent], capture_output=True, text=True)
    print(done.stderr.splitlines()[-1])
"""


def play(*words):
    """Run a program on machines of its own, and return what it printed."""
    done = subprocess.run(
        [*UNSHARE, sys.executable, "-c", *words],
        cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


@networks
def test_machines_join_through_whichever_member_holds_the_port(application):
    assert play(MACHINES + ONE_APPLICATION, application) == "met\n"


@networks
def test_two_applications_and_an_agent_are_on_the_same_machines(application):
    other = f"{application} too"
    try:
        said = play(MACHINES + TWO_APPLICATIONS, application, other)
    finally:
        clean_up(other)
    assert "cannot listen on udp 127.0.0.1:7847 (the port is taken)" in said


def test_the_port_of_an_application_stays_the_same():
    """Members of all releases have to agree on it."""
    assert common_ports("shop") == common_ports("shop", ["10.0.0.1", "10.0.0.2:7847"])
    assert common_ports("shop") == (7847, 27493)
    assert common_ports("jobs") == (7847, 27708)


def test_addresses_that_all_have_one_port_choose_that():
    assert common_ports("shop", ["10.0.0.1:21000", "[fd00::1]:21000"]).own == 21000
    assert common_ports("shop", ["10.0.0.1:21000", "10.0.0.2"]) == common_ports("shop")
    assert common_ports("shop", ["file:///etc/members"]) == common_ports("shop")


NOWHERE = Address("127.0.0.1", 9)


@pytest.fixture
def port():
    """The usual port, which is any free one in these tests."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        return Address(*free.getsockname())


def a_peer(name="caller", address=NOWHERE):
    return Peer(
        name=name, address=address, wall=lambda: 1,
        secret=cluster_key(b"between us", None), random=Random(1), entropy=Random(name).randbytes,
    )  # fmt: skip


class Holder:
    """A member that holds a common port when it can: the usual one, or its `own`."""

    def __init__(self, application, port, receive=print, *, own=False, peer=None):
        self._places = Places(application)
        self._running = trio.CancelScope()
        ports = CommonPorts(0, port.port) if own else CommonPorts(port.port, 27000)
        at = Address("127.0.0.1", 0), peer or a_peer(), ports, port.port
        self.common = CommonPort(*at, receive, lambda _: None)

    async def run(self):
        async with self._places.gate():
            pass
        with self._running:
            await self.common.run(self._places)
        self._places.close()

    def end(self):
        self._running.cancel()


async def test_another_member_takes_the_port_over(application, port, caplog):
    first, second = Holder(application, port), Holder(application, port)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.run)
        await test_node.until(lambda: first.common.is_open)
        nursery.start_soon(second.run)
        await trio.testing.wait_all_tasks_blocked()
        assert not second.common.is_open
        first.end()
        await test_node.until(lambda: second.common.is_open)
        second.end()
    assert "other machines cannot" not in caplog.text, "the port was that of a member"


async def test_the_port_is_taken_when_another_program_ends(application, port, caplog):
    caplog.set_level("INFO", "coterie")
    holder = Holder(application, port)
    async with trio.open_nursery() as nursery:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind(port)
            nursery.start_soon(holder.run)
            await test_node.until(lambda: caplog.messages)
        await test_node.until(lambda: holder.common.is_open)
        holder.end()
    assert caplog.messages[0] == (
        f"cannot listen on udp {port} (the port is taken): agents and earlier releases find this"
        " application here only if their `join` names port 27000"
    )


async def test_the_own_port_of_an_application_is_taken(application, port, caplog):
    holder = Holder(application, port, own=True)
    async with trio.open_nursery() as nursery:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind(port)
            nursery.start_soon(holder.run)
            await test_node.until(lambda: caplog.messages)
            holder.end()
    (told,) = caplog.messages
    assert told == (
        f"other machines may not find this one: cannot listen on udp {port} (the port is taken);"
        " try: the same free port for all addresses in `join`, on all machines"
    )


async def test_an_agent_of_the_same_cluster_that_has_the_port_is_no_trouble(
    application, port, caplog, autojump_clock
):
    peer = a_peer()
    agent = a_peer("agent", port)
    agent.start(0, [peer.address])
    peer.start(0)
    for one, other in [(agent, peer), (peer, agent)] * 2:
        for effect in one.effects():
            if isinstance(effect, Transmit):
                other.receive(effect.datagram, one.address, 1)
    assert len(peer.members()) == 2
    holder = Holder(application, port, peer=peer)
    async with trio.open_nursery() as nursery:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind(port)
            nursery.start_soon(holder.run)
            await trio.sleep(10 * common_port.LOOK)
            holder.end()
    assert caplog.messages == []


async def test_a_process_of_the_other_application_takes_its_port_over_first(
    application, port, autojump_clock
):
    holder = Holder(application, port)
    async with trio.open_nursery() as nursery:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as former:
            former.bind(port)
            nursery.start_soon(holder.run)
            await trio.sleep(10 * common_port.LOOK)
        await trio.sleep(1.9 * common_port.LOOK)  # the time that its next process may take
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as later:
            later.bind(port)
            await trio.sleep(10 * common_port.LOOK)
            assert not holder.common.is_open
        await test_node.until(lambda: holder.common.is_open)
        holder.end()


async def test_a_call_is_answered_from_the_port_that_it_went_to(application, port):
    """A firewall lets in nothing else, and neither does a socket that is connected."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as caller:
        caller.connect(port)
        caller.setblocking(False)
        peer = a_peer(address=Address(*caller.getsockname()))
        peer.start(0, [port])
        (call,) = [effect for effect in peer.effects() if isinstance(effect, Transmit)]
        async with Node(test_node.config("called")) as called, trio.open_nursery() as nursery:
            holder = Holder(application, port, called._driver.receive_call)
            nursery.start_soon(holder.run)
            await test_node.until(lambda: holder.common.is_open)
            caller.send(call.datagram)
            with trio.fail_after(10):
                while len(peer.members()) < 2:
                    await trio.lowlevel.wait_readable(caller)
                    peer.receive(caller.recv(65536), port, 1)
            holder.end()
            assert called.address in {member.address for member in peer.members()}
