"""Calls from fresh ports: how a node joins through a balancer that remembers a dead member."""

import socket

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.network.udp import bind


class Balancer:
    """Leads each port that calls to one member for as long as the test runs, as an address
    translation does.
    """

    def __init__(self, member):
        self.member = member
        self.led = {}
        """By the address that called: the socket for it, and the member at the time."""
        self._front = bind(Address("127.0.0.1", 0))
        self.address = Address(*self._front.getsockname())

    async def run(self):
        async with trio.open_nursery() as nursery:
            while True:
                await trio.lowlevel.wait_readable(self._front)
                datagram, caller = self._front.recvfrom(65536)
                if caller not in self.led:
                    self.led[caller] = (bind(Address("127.0.0.1", 0)), self.member)
                    nursery.start_soon(self._bring_back, self.led[caller][0], caller)
                back, member = self.led[caller]
                back.sendto(datagram, member)

    async def _bring_back(self, back, caller):
        while True:
            await trio.lowlevel.wait_readable(back)
            self._front.sendto(back.recvfrom(65536)[0], caller)

    def close(self):
        for sock in (self._front, *(back for back, _ in self.led.values())):
            sock.close()


def config(name, *join):
    return Config(name=name, bind="127.0.0.1:0", join=join, secret="s", profile="local")


async def test_a_node_joins_through_a_balancer_that_led_it_to_a_dead_member():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dead:
        dead.bind(("127.0.0.1", 0))  # it takes everything and answers nothing
        balancer = Balancer(dead.getsockname())
        async with Node(config("live")) as live, trio.open_nursery() as nursery:
            nursery.start_soon(balancer.run)
            async with Node(config("new", str(balancer.address))) as new:
                with trio.fail_after(10):
                    while new.address not in balancer.led:  # noqa: ASYNC110
                        await trio.sleep(0.01)
                    balancer.member = live.address
                    while len(new.members()) < 2 or len(live.members()) < 2:  # noqa: ASYNC110
                        await trio.sleep(0.01)
                own = balancer.led[new.address]
                assert own[1] == dead.getsockname(), "its own port still leads to the dead one"
                assert {str(member.address) for member in live.members()} == {
                    str(live.address), str(new.address),
                }, "and the port that was used on the way is announced by nobody"  # fmt: skip
            nursery.cancel_scope.cancel()
        balancer.close()
