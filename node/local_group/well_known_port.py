"""The common ports of a machine, where members of other machines call its group.

The members of a group have any free ports, which other machines cannot know. So one of them also
listens at a port that follows from the name of the cluster, and one at the usual port, 7847, if no
other program has that. When it ends, another one takes its port over. Callers try both ports: so
several applications can be on the same machines, and agents and members of earlier releases, which
know the usual port alone, are still met there.

These ports are for calls only: members announce their own ones.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b

import trio

from coterie.gossip import Address, Peer
from coterie.gossip.members.reconnect import CommonPorts
from coterie.node.errors import StartError
from coterie.node.local_group.slots import Places, network
from coterie.node.log_events import log_event
from coterie.node.network.addresses import GOSSIP_PORT, split_join
from coterie.node.network.udp import bind, is_everywhere, is_local, is_loopback, lent
from coterie.node.node_lock import in_forks

log = logging.getLogger("coterie")

LOOK = 0.8
"""Seconds between two tries to hold a port: it is taken over within a second."""

GRACE = 3 * LOOK
"""Seconds for which the port of another program has to be free before this node takes it: time for
another process of that application, whose agents may call there."""

OWN_PORTS = range(20_000, 30_000)
"""The ports of applications: below those that systems give to clients, and seldom used by other
programs."""

Receive = Callable[[socket.socket, bytes, Address], None]


def common_ports(cluster: str, join: Sequence[str] = ()) -> CommonPorts:
    """The usual port, and that of an application. Users choose the latter by addresses to join that
    all have the same one.
    """
    named = {split_join(address)[1] for address in join}
    if len(named) == 1 and not named & {0, GOSSIP_PORT}:
        return CommonPorts(GOSSIP_PORT, named.pop())
    text = cluster.encode(errors="surrogatepass")
    number = int.from_bytes(blake2b(text, digest_size=8, person=b"coterie port").digest(), "big")
    return CommonPorts(GOSSIP_PORT, OWN_PORTS[number % len(OWN_PORTS)])


class CommonPort:
    """Listens at one common port whenever no other member of the group does."""

    def __init__(
        self,
        bound: Address,
        peer: Peer,
        ports: CommonPorts,
        port: int,
        receive: Receive,
        opened: Callable[[int], None],
    ) -> None:
        """`bound` is where the socket of the node is bound, and `port` one of the two `ports`.
        `receive` takes datagrams that arrived there, with the socket; `opened` is called once this
        node has the port.
        """
        self._bound_at = bound
        self._ports = ports
        self._port = port
        self._receive = receive
        self._opened = opened
        self._peer = peer
        self.is_open = False

    async def run(self, places: Places) -> None:
        """Hold the port as soon as it is free, for ever."""
        name = network() if self._port == self._ports.usual else f"{self._port}-{network()}"
        while not _is_ours(places, f"port-{name}"):  # noqa: ASYNC110  # no event for a lock
            await trio.sleep(LOOK)
        if self._bound_at.port == self._port:
            await trio.sleep_forever()
        with await self._bind() as sock:
            _sockets.add(sock)
            log.info(
                "listening for other machines: gossip=%s",
                Address(*sock.getsockname()[:2]),
                extra=log_event("agent.listening", "address"),
            )
            self.is_open = True
            self._opened(self._port)
            while True:
                await trio.lowlevel.wait_readable(sock)
                with suppress(OSError):  # of a datagram that was refused
                    datagram, source = sock.recvfrom(65536)
                    self._receive(sock, datagram, Address(source[0], source[1]))

    async def _bind(self) -> socket.socket:
        """The socket, once no other program has the port."""
        told = was_taken = False
        while True:
            try:
                sock = self._try()
            except StartError as error:
                await trio.sleep(LOOK)  # meanwhile, a member that has the port may be met
                if not told and not self._is_met():
                    self._tell(error)
                    told = True
                was_taken = True
            else:
                if not was_taken:
                    return sock
                sock.close()
                was_taken = False
                await trio.sleep(GRACE)

    def _try(self) -> socket.socket:
        """The socket, at all addresses of the machine if those of the node are. An agent that is
        for this machine only has the port at one of them, and leaves us the others.
        """
        everywhere, reached = is_everywhere(self._bound_at), self._peer.address
        try:
            sock = bind(self._bound_at._replace(port=self._port))
        except StartError:
            if everywhere and not is_loopback(reached.host):
                with suppress(StartError):
                    return bind(reached._replace(port=self._port))
            raise
        return lent(sock) if everywhere and self._port == self._ports.usual else sock

    def _is_met(self) -> bool:
        """Whether a member of this cluster on this machine, like an agent, has the port itself."""
        there = [member.address for member in self._peer.members()]
        return any(at.port == self._port and is_local(at.host) for at in there)

    def _tell(self, trouble: StartError) -> None:
        if self._port == self._ports.usual:
            text = (
                "%s (%s): agents and earlier releases find this application here only if their"
                " `join` names port %d"
            )
            log.info(
                text,
                trouble.what,
                trouble.why,
                self._ports.own,
                extra=log_event("port.shared", "what", "reason", "port"),
            )
        else:
            text = (
                "other machines may not find this one: %s (%s); try: the same free port for all"
                " addresses in `join`, on all machines"
            )
            log.warning(
                text, trouble.what, trouble.why, extra=log_event("port.taken", "what", "reason")
            )


def _is_ours(places: Places, name: str) -> bool:
    """Whether no other member of the group holds the port with this lock."""
    with suppress(StartError):  # no folder can be used at the moment
        return places.lock(name)
    return False


_sockets = in_forks(socket.socket.close)
"""The port belongs to the parent, and is free when that ends."""
