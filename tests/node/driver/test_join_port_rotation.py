"""Join port rotation: joining through a load balancer that has pinned a port to a dead member."""

import socket

import pytest
import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.network.udp import bind


class Balancer:
    """Pins each source port to a member for the rest of the test, as a NAT does."""

    def __init__(self, member):
        self.member = member
        self.pinned = {}
        """The forwarding socket and the chosen member, by source address."""
        self._front = bind(Address("127.0.0.1", 0))
        self.address = Address(*self._front.getsockname())

    async def run(self):
        async with trio.open_nursery() as nursery:
            while True:
                await trio.lowlevel.wait_readable(self._front)
                datagram, source = self._front.recvfrom(65536)
                if source not in self.pinned:
                    self.pinned[source] = (bind(Address("127.0.0.1", 0)), self.member)
                    nursery.start_soon(self._forward_responses, self.pinned[source][0], source)
                upstream, member = self.pinned[source]
                upstream.sendto(datagram, member)

    async def _forward_responses(self, upstream, source):
        while True:
            await trio.lowlevel.wait_readable(upstream)
            self._front.sendto(upstream.recvfrom(65536)[0], source)

    def close(self):
        for sock in (self._front, *(upstream for upstream, _ in self.pinned.values())):
            sock.close()


def config(name, *join):
    return Config(name=name, bind="127.0.0.1:0", join=join, secret="s", profile="local")


@pytest.mark.slow
async def test_node_joins_through_a_balancer_that_pinned_it_to_a_dead_member():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dead:
        # This socket accepts datagrams and never responds.
        dead.bind(("127.0.0.1", 0))
        balancer = Balancer(dead.getsockname())
        async with Node(config("live")) as live, trio.open_nursery() as nursery:
            nursery.start_soon(balancer.run)
            async with Node(config("new", str(balancer.address))) as new:
                with trio.fail_after(10):
                    while new.address not in balancer.pinned:  # noqa: ASYNC110
                        await trio.sleep(0.01)
                    balancer.member = live.address
                    while len(new.members()) < 2 or len(live.members()) < 2:  # noqa: ASYNC110
                        await trio.sleep(0.01)
                own = balancer.pinned[new.address]
                assert own[1] == dead.getsockname(), (
                    "the main port is still pinned to the dead member"
                )
                assert {str(member.address) for member in live.members()} == {
                    str(live.address), str(new.address),
                }, "no member advertises a temporary port"  # fmt: skip
            nursery.cancel_scope.cancel()
        balancer.close()
