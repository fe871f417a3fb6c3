"""Where an agent answers questions for services: DNS, and Consul's HTTP interface.

The sockets are opened before the node starts, so that an agent whose port is taken never joins the
cluster. What answers at them is imported only then, and only if it is wanted. An error there is
logged, and tried again: it never ends the node.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

import trio

from coterie.agent.access.certificates import Certificates
from coterie.agent.process.listeners import listen
from coterie.gossip import Address
from coterie.node import internal_api as inner
from coterie.node.config import Config
from coterie.node.errors import StartError
from coterie.node.log_events import log_event
from coterie.node.network.udp import bind, is_loopback
from coterie.node.node import Node

log = logging.getLogger("coterie")

DATACENTER = "dc1"
"""What clients call the cluster, as Consul does, unless it has a name."""

RETRY = 10.0
"""Seconds after which an interface that has failed is started again."""

FREE_PORTS = 20
"""How many ports that are free for UDP are tried, until one is free for TCP too."""

READINESS_SECONDS = 0.25
"""Seconds without a datagram after which is looked whether the agent is ready."""

Serve = Callable[[Node, trio.Event], Awaitable[None]]
"""Answers for ever. The event is set once the node knows what the others know: until then, an
answer would lack most services, and load balancers would drop them.
"""


class DnsSockets(NamedTuple):
    """The two sockets for DNS, at one address."""

    datagrams: socket.socket
    listener: socket.socket


class Interfaces(NamedTuple):
    """The sockets of one agent for such questions."""

    config: Config
    dns: DnsSockets | None = None
    consul: socket.socket | None = None

    @property
    def dns_address(self) -> Address | None:
        return None if self.dns is None else Address(*self.dns.listener.getsockname()[:2])

    @property
    def consul_address(self) -> Address | None:
        return None if self.consul is None else Address(*self.consul.getsockname()[:2])

    async def serve(self, node: Node, certificates: Certificates | None = None) -> None:
        """Answer until this is cancelled. With `certificates`, Consul's clients may speak TLS."""
        ready = trio.Event()
        async with trio.open_nursery() as nursery:
            if self.dns is not None:
                log.info(
                    "DNS is answered at %s",
                    self.dns_address,
                    extra=log_event("dns.listening", "address"),
                )
                nursery.start_soon(_keep_up, "DNS", self._import_dns, node, ready)
            if self.consul is not None:
                if certificates is not None:
                    log.info(
                        "Consul's clients are answered at https://%s",
                        self.consul_address,
                        extra=log_event("consul.listening", "address"),
                    )
                else:
                    log.info(
                        "Consul's clients are answered at http://%s",
                        self.consul_address,
                        extra=log_event("consul.listening", "address"),
                    )
                    if not is_loopback(self.consul.getsockname()[0]):
                        log.warning(
                            "tokens and data of Consul's clients pass the network as they are",
                            extra=log_event("consul.unencrypted"),
                        )
                load = partial(self._import_consul, certificates)
                nursery.start_soon(_keep_up, "Consul's clients", load, node, ready)
            while inner.unheard(node):
                await inner.news(node, READINESS_SECONDS)
            ready.set()

    def _import_dns(self) -> Serve:
        from coterie.agent.dns.server import serve

        assert self.dns is not None
        return partial(serve, self.config.cluster or DATACENTER, *self.dns)

    def _import_consul(self, certificates: Certificates | None) -> Serve:
        from coterie.agent.consul.application import serve

        assert self.consul is not None
        datacenter, tokens = self.config.cluster or DATACENTER, self.config.http_tokens
        return partial(serve, datacenter, tokens, certificates, self.consul)


async def _keep_up(what: str, load: Callable[[], Serve], node: Node, ready: trio.Event) -> None:
    """Serve for ever, whatever goes wrong."""
    alone = trio.CapacityLimiter(1)  # the threads that all share may wait for a name server
    while True:
        try:
            serve = await trio.to_thread.run_sync(load, limiter=alone)
            await serve(node, ready)
        except Exception:
            if node.phase == "left":
                return
            log.exception(
                "%s: no answers; trying again in %g s",
                what,
                RETRY,
                extra=log_event("discovery.failed", "what", "seconds"),
            )
            await trio.sleep(RETRY)


@contextmanager
def opened(config: Config) -> Iterator[Interfaces]:
    """All sockets that a configuration names; `StartError` when one cannot be opened."""
    dns, consul = config.dns_address, config.consul_address
    with ExitStack() as stack:
        yield Interfaces(
            config,
            None if dns is None else stack.enter_context(_open_dns(dns)),
            None if consul is None else stack.enter_context(listen(consul, "consul")),
        )


@contextmanager
def _open_dns(address: Address) -> Iterator[DnsSockets]:
    """Both sockets for DNS. The port 0 is any that is free for both."""
    if find_spec("dns") is None:
        why, remedy = "the package dnspython is missing", "pip install 'coterie[dns]'"
        raise StartError(f"cannot answer DNS on {address}", why=why, remedy=remedy)
    for attempt in range(FREE_PORTS):
        with ExitStack() as stack:
            try:
                datagrams = stack.enter_context(bind(address))
                there = Address(address.host, datagrams.getsockname()[1])
                listener = stack.enter_context(listen(there, "dns"))
            except StartError as error:
                if address.port == 0 and attempt < FREE_PORTS - 1:
                    continue
                what, remedy = f"cannot answer DNS on {address}", "another --dns address"
                raise StartError(what, why=error.why, remedy=remedy) from None
            yield DnsSockets(datagrams, listener)
            return
