"""The addresses to join. Host names and files among them are looked up as long as the node runs.

A host name outlives the addresses behind it: containers restart with new ones, and one name may
stand for all members. So names are looked up again and again, however well the node is connected,
and an address that a name no longer has is no longer called. A name that cannot be resolved keeps
its last addresses, is logged once, and tried again.

A name server that does not answer can hold up a look-up for a minute. So these have threads of
their own, a name is never looked up twice at a time, and nothing waits for long.
"""

from __future__ import annotations

import logging
import math
import socket
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import trio

from coterie.gossip import Address
from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event
from coterie.node.network.addresses import FILE, SRV, checked_join, split_join
from coterie.node.network.join_files import JoinFile, Place, look_up_all
from coterie.node.network.udp import is_number, is_scoped, normal, plain

log = logging.getLogger("coterie")

PATIENCE = 1.0
"""Seconds for which the start of a node waits for names. An answer that comes later is used when it
comes.
"""

JOIN_PATIENCE = 3.0
"""Seconds in which names given to a running node have to be resolved: less than clients wait for an
answer over HTTP.
"""

LOOK_UP_ALONE = 2.0
"""Seconds between look-ups while no other member is alive."""

LOOK_UP = 30.0
"""Seconds between look-ups otherwise: about the lifetime of the answers of a resolver for
containers.
"""

ADDRESSES_MAX = 64
"""Addresses used of one name; further members are met through these."""

THREADS = 32
"""Names that are looked up at the same time."""


class Found(NamedTuple):
    """The result of a look-up."""

    addresses: list[Address]
    """All addresses to call, in order."""
    gone: list[Address]
    """Addresses that the last look-up had and this one has not."""


class Seeds:
    """The join addresses of a node; `callable_` tells which can lead to other members."""

    def __init__(self, texts: Sequence[str], callable_: Callable[[Address], bool]) -> None:
        self._callable = callable_
        self._resolver = Resolver()
        places = [split_join(text) for text in texts]
        self._behind: dict[Place, list[Address]] = {place: [] for place in places}
        self._failing = {place: "" for place in places if not is_number(place[0])}
        self.unheard = set(self._failing)
        """Names that were never resolved, so that there may be members to meet."""
        self._known: list[Address] = []
        self._resolved: dict[Place, list[Address]] = {}

    @property
    def resolved(self) -> list[Address]:
        """The addresses that were found last, also those that lead to this node itself."""
        return [address for found in self._resolved.values() for address in found]

    @property
    def is_open(self) -> bool:
        """Whether a name leads to no other member yet, but may stand for the whole cluster. That of
        this machine does not.
        """
        names = [place for place in self._failing if place[0] != socket.gethostname()]
        return not all(self._behind[place] for place in names)

    async def look_up(self) -> Found:
        """Look up all names at the same time. A name without an answer is no error."""
        await self._look_up(self._behind, PATIENCE)
        return self._found()

    async def look_on(
        self, is_alone: Callable[[], bool], report: Callable[[Found], object]
    ) -> None:
        """Look the names up for ever and report each change. Returns at once if there are none."""
        async with trio.open_nursery() as nursery:
            for place in self._failing:
                nursery.start_soon(self._follow, place, is_alone, report)

    async def _follow(
        self, place: Place, is_alone: Callable[[], bool], report: Callable[[Found], object]
    ) -> None:
        while True:
            if not self._resolver.is_busy(place[0]):
                await trio.sleep(LOOK_UP_ALONE if is_alone() else LOOK_UP)
            await self._look_up([place], math.inf)
            known = self._known
            found = self._found()
            if found.addresses != known:
                report(found)

    def _found(self) -> Found:
        before = self._known
        after = list(dict.fromkeys(at for behind in self._behind.values() for at in behind))
        self._known = after
        return Found(after, [address for address in before if address not in after])

    async def _look_up(self, places: Collection[Place], patience: float) -> None:
        found, troubles = await look_up_all(places, self._resolver.resolve, patience)
        for place in places:
            if place in found:
                self._resolved[place] = found[place]
                callable_ = [at for at in found[place] if self._callable(at)]
                self._behind[place] = callable_[:ADDRESSES_MAX]
                self.unheard.discard(place)
            trouble, former = troubles.get(place, ""), self._failing.get(place, "")
            if trouble and (not former or (place[0].startswith(FILE) and trouble != former)):
                log.warning(
                    "%s cannot be resolved and is tried again: %s",
                    place[0],
                    trouble,
                    extra=log_event("join.unresolved", "host", "reason"),
                )
            if place in self._failing:
                self._failing[place] = trouble

    async def resolve(self, texts: Sequence[str]) -> tuple[list[Address], str]:
        """The addresses behind further texts, and what could not be resolved in time, with the
        reasons; "" if all could. They may come over HTTP, so no file is read for them.
        """
        places = [split_join(text) for text in checked_join(texts)]
        if any(host.startswith(FILE) for host, _ in places):
            why = "clients could read any file with it"
            raise ConfigError("join", "a file is for settings alone", why=why)
        found, troubles = await look_up_all(places, self._resolver.resolve, JOIN_PATIENCE)
        self._resolver.forget({host for host, _ in troubles} - {host for host, _ in self._failing})
        addresses = dict.fromkeys(address for place in places for address in found.get(place, ()))
        return list(addresses), "; ".join(f"{host}: {why}" for (host, _), why in troubles.items())


class Resolver:
    """Looks up host names. A look-up goes on when nobody waits for it any more, and the next one to
    ask for that name gets its result.
    """

    def __init__(self, threads: int = THREADS) -> None:
        self._limiter = trio.CapacityLimiter(threads)
        self._look_ups: dict[str, _LookUp] = {}
        self._files: dict[str, JoinFile] = {}

    def is_busy(self, host: str) -> bool:
        """Whether a look-up of this name is under way, or has a result that nobody took."""
        return host in self._look_ups

    def forget(self, hosts: Iterable[str]) -> None:
        """Drop the results of look-ups that are under way, unless there is another question."""
        for host in hosts:
            if host in self._look_ups:
                self._look_ups[host].is_wanted = False

    async def resolve(self, host: str, port: int) -> list[Address]:
        """Every address behind a host, in order; `OSError` when it cannot be resolved."""
        if is_number(host):
            await trio.lowlevel.checkpoint()
            return [Address(plain(normal(host)), port)]
        if host.startswith(FILE):
            if host not in self._files:
                self._files[host] = JoinFile(host, self.resolve)
            return await self._files[host].look_up()
        if host.startswith(SRV):
            return await self._behind_records(host.removeprefix(SRV))
        look_up = self._look_ups.get(host)
        if look_up is None:
            look_up = self._look_ups[host] = _LookUp()
            trio.lowlevel.spawn_system_task(self._run, host, look_up)
        look_up.is_wanted = True
        await look_up.done.wait()
        if self._look_ups.get(host) is look_up:
            del self._look_ups[host]
        if look_up.error is not None:
            raise look_up.error
        return [Address(found, port) for found in look_up.hosts]

    async def _behind_records(self, name: str) -> list[Address]:
        """Every address behind the hosts in the SRV records of a name; `OSError` when none can be
        resolved.
        """
        from coterie.node.network.srv_records import places

        listed = await trio.to_thread.run_sync(
            places, name, abandon_on_cancel=True, limiter=self._limiter
        )
        found, troubles = await look_up_all(listed, self.resolve, math.inf)
        if troubles and not found:
            raise OSError(next(iter(troubles.values())))
        return [address for place in listed for address in found.get(place, ())]

    async def _run(self, host: str, look_up: _LookUp) -> None:
        try:
            answers = await self._ask(host)
            hosts = dict.fromkeys(str(at[0]).partition("%")[0] for *_, at in answers)
            look_up.hosts = [normal(host) for host in hosts if not is_scoped(host)]
            if hosts and not look_up.hosts:
                raise OSError(f"{host} has link-local addresses only")
        except UnicodeError:  # no possible name: two dots in a row, or a label too long
            look_up.error = socket.gaierror(socket.EAI_NONAME, f"{host!r} is no host name")
        except Exception as error:  # noqa: BLE001  (it is raised for whoever waits)
            look_up.error = error
        look_up.done.set()
        if not look_up.is_wanted:
            del self._look_ups[host]

    async def _ask(self, host: str) -> Sequence[tuple[Any, ...]]:
        ask = partial(trio.socket.getaddrinfo, host, 0, type=socket.SOCK_DGRAM)
        custom = trio.socket.set_custom_hostname_resolver(None)  # the only way to read it
        trio.socket.set_custom_hostname_resolver(custom)
        if custom is not None or not host.isascii():  # trio knows more of such names than Python
            async with self._limiter:
                return await ask()
        return await trio.to_thread.run_sync(
            partial(socket.getaddrinfo, host, 0, type=socket.SOCK_DGRAM),
            abandon_on_cancel=True,
            limiter=self._limiter,
        )


class _LookUp:
    """A look-up that is under way, or done."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.is_wanted = True
        self.hosts: list[str] = []
        self.error: Exception | None = None
