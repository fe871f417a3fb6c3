"""One run of trio from a seed: virtual time, seeded random numbers, and a hash of every step."""

from __future__ import annotations

import gc
import random
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Generic, NoReturn, TypeVar, TypeVarTuple

import trio
import trio._core._run as scheduler
from trio.testing import MockClock

from coterie.gossip import Address
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.random_streams import derived
from coterie.sim.environment.trace import Record, Trace
from coterie.sim.errors import SimError, SimTimeout

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

SWITCH = "_ALLOW_DETERMINISTIC_SCHEDULING"
CHANCE = "_r"

RUN_SECONDS_MAX = 3600.0
"""Virtual seconds that a run may take. Waiting costs no real time, so a deadlock would never
end."""


@dataclass(frozen=True, slots=True)
class Outcome(Generic[T]):
    """The result of a run."""

    value: T
    """The return value of the program."""
    trace_hash: str
    """The hash of every step of every task, every datagram and every event."""
    seconds: float
    """The virtual time that passed."""
    log: tuple[Record, ...]
    """The events of the cluster, in order; empty without `keep`."""


class Run(trio.abc.Instrument):
    """The shared state of one run, which also observes the scheduler."""

    def __init__(self, seed: int, *, keep: bool) -> None:
        self.seed = seed
        self.trace = Trace(keep=keep)
        self.hosts: dict[str, Address] = {}
        """Every simulated host by its name, as a resolver would know it."""
        self._steps = blake2b(digest_size=16, person=b"coterie.steps")
        self._spawned = 0
        self._numbers: dict[trio.lowlevel.Task, int] = {}

    @property
    def trace_hash(self) -> str:
        """The hash of the run so far."""
        both = self._steps.digest() + self.trace.hexdigest().encode()
        return blake2b(both, digest_size=16).hexdigest()

    # Tasks are numbered in the order in which they start: a name may contain a memory address.

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        """Number a new task."""
        self._spawned += 1
        self._numbers[task] = self._spawned

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Add a step to the hash."""
        self._steps.update(b"%d %d\n" % (now(), self._numbers[task]))

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        """Forget a task."""
        del self._numbers[task]


_current: trio.lowlevel.RunVar[Run] = trio.lowlevel.RunVar("coterie.simulated run")


def now() -> int:
    """The virtual time, in nanoseconds."""
    return round(trio.current_time() * SECOND)


def current_run() -> Run:
    """The current run; `SimError` outside of one."""
    try:
        return _current.get()
    except (LookupError, RuntimeError):
        raise SimError("a simulated cluster needs virtual time: sim.app.run(main)") from None


def run(
    main: Callable[[*Ts], Awaitable[T]],
    *arguments: *Ts,
    seed: int = 0,
    limit: float = RUN_SECONDS_MAX,
    keep: bool = False,
) -> Outcome[T]:
    """Run `main(*arguments)` as `trio.run` does, in virtual time, with all randomness from the
    seed.

    `SimTimeout` when it has not ended after `limit` virtual seconds. Its exceptions propagate, with
    a note that has the seed. With `keep`, the outcome has the log of all events.
    """
    if type(seed) is not int:
        raise SimError(f"seed is an integer, not {seed!r}")
    if trio.lowlevel.in_trio_run():
        raise SimError("a simulated run is a run of trio of its own: begin it in a plain function")
    state = Run(seed, keep=keep)
    clock = MockClock(autojump_threshold=0)
    try:
        with deterministic(seed):
            value = trio.run(
                _begin, state, limit, main, arguments, clock=clock, instruments=[state]
            )
    except BaseException as error:
        error.add_note(f"simulated: seed {seed}, {clock.current_time():.3f} virtual seconds")
        raise
    log = tuple(state.trace.log or ())
    return Outcome(value, state.trace_hash, clock.current_time(), log)


async def _begin(
    state: Run, limit: float, main: Callable[[*Ts], Awaitable[T]], arguments: tuple[*Ts]
) -> T:
    _current.set(state)
    trio.socket.set_custom_socket_factory(NoSockets())
    trio.socket.set_custom_hostname_resolver(Names(state))
    with trio.move_on_after(limit):
        return await main(*arguments)
    raise SimTimeout(f"the program has not ended after {limit:g} virtual seconds")


@contextmanager
def deterministic(seed: int) -> Iterator[None]:
    """Set both of trio's switches, seed the module `random`, and stop the garbage collector; at the
    end, restore all of them.
    """
    names = vars(scheduler)
    if SWITCH not in names or CHANCE not in names:
        raise SimError(f"trio {trio.__version__} cannot be made deterministic: it has no {SWITCH}")
    chance, collecting = names[CHANCE], gc.isenabled()
    before = names[SWITCH], chance.getstate(), random.getstate()
    names[SWITCH] = True
    chance.seed(derived(seed, "scheduler"))
    random.seed(derived(seed, "random"))
    gc.disable()
    try:
        yield
    finally:
        names[SWITCH] = before[0]
        chance.setstate(before[1])
        random.setstate(before[2])
        if collecting:
            gc.enable()


class NoSockets(trio.abc.SocketFactory):
    """A simulated run has no real network."""

    def socket(self, *_: object) -> NoReturn:
        """Refuse: a real socket would make the run depend on the real network."""
        raise SimError("a simulated run has no real sockets: its nodes have a network of their own")


class Names(trio.abc.HostnameResolver):
    """Resolves the names of the hosts of the cluster, and no others."""

    def __init__(self, state: Run) -> None:
        self._state = state

    async def getaddrinfo(self, host: bytes | None, port: Any, *_: Any, **__: Any) -> list[Any]:
        """The one address of a host of the cluster."""
        await trio.lowlevel.checkpoint()
        found = self._state.hosts.get((host or b"").decode("ascii", "replace"))
        if found is None:
            raise socket.gaierror(socket.EAI_NONAME, f"no host {host!r} in this cluster")
        at = (found.host, int(port or 0))
        return [(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_UDP, "", at)]

    async def getnameinfo(self, sockaddr: object, *_: object) -> tuple[str, str]:
        """Refuse: simulated addresses have no names."""
        raise socket.gaierror(socket.EAI_NONAME, f"no name for {sockaddr!r}")
