"""A simulated machine: its process, which is a `gossip.Peer`, its clocks and its disk.

A host outlives its processes. Its disk and its clocks stay when a process ends; the rest of the
state is lost, and the next process starts from the records on the disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TypeVar

from coterie.crdt import CausalContext, CrdtError
from coterie.crdt.write_limits import Limits
from coterie.gossip import Address, Peer, Timing, UserEffect
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.sim.environment.clocks import Clocks
from coterie.sim.environment.disk import Disk
from coterie.sim.environment.event_queue import SECOND, EventQueue
from coterie.sim.environment.random_streams import derived, stream
from coterie.sim.errors import SimError

T = TypeVar("T")

PORT = 7847
"""Every process is bound to the default port of its own host."""

INBOX_MAX = 256
"""Datagrams that a socket holds while its process is busy or paused: about as many small ones as a
receive buffer of default size holds on Linux."""

NEIGHBOURS = 4
"""How many members, besides n0, a restarted process calls. They are fixed, like those in the
configuration file of a real node, and called whether they run or not."""

HOSTS_MAX = MAX_MEMBERS
"""Hosts in a simulation: a member remembers no more members."""


def how_many(nodes: object) -> int:
    """`nodes`, if a cluster can have that many; `SimError` otherwise."""
    if type(nodes) is not int or nodes < 1:  # True is an int to isinstance
        raise SimError(f"nodes is how many there are, from 1, not {nodes!r}")
    if nodes > HOSTS_MAX:
        raise SimError(f"nodes is at most {HOSTS_MAX}, not {nodes}: members remember no more")
    return nodes


def address_of(index: int) -> Address:
    """The address of a host: synthetic and routed nowhere, for it never reaches a socket."""
    low = index + 1
    return Address(f"10.{low >> 16}.{low >> 8 & 255}.{low & 255}", PORT)


def known_by_heart(index: int, hosts: int) -> list[int]:
    """The hosts that a restarted process calls: n0 and its own next neighbours."""
    ring = ((index + step) % hosts for step in range(1, NEIGHBOURS + 1))
    return [other for other in dict.fromkeys((0, *ring)) if other != index]


def named(name: object, hosts: Mapping[str, T]) -> T:
    """What is there for the node of this name; `SimError` when there is no such node."""
    if not isinstance(name, str) or name not in hosts:
        raise SimError(f"there is no node {name!r}: they are n0 to n{len(hosts) - 1}")
    return hosts[name]


class Host:
    """The state of a simulated machine. `Driver` and `Handle` change it."""

    def __init__(
        self, index: int, seed: int, queue: EventQueue, timing: Timing | None = None
    ) -> None:
        self.index = index
        self.name = f"n{index}"
        self.member = self.name
        """The name of its latest process as a member. It differs after a rename."""
        self.hostname = ""
        """If set, the member is given no name, and derives one from this."""
        self.diskless = False
        self.starts_late = False
        self.memory_limit = 0
        self.expected: list[str] | None = None
        self.address = address_of(index)
        self.address_from = AddressFrom.SOCKET
        self.second_address: Address | None = None
        uptime = int.from_bytes(derived(seed, self.name, "uptime", size=8)) % (1000 * SECOND)
        self.clocks = Clocks(queue, uptime)
        self.disk = Disk(seed, self.name)
        self.timing = timing or Timing.lan()
        self.boots = 0
        self.powered = True
        self.seen_as = self.address  # the source of its datagrams; behind a NAT, another address
        self.service = 0  # nanoseconds that the process needs for an event
        self.inbox_max = INBOX_MAX
        self.trouble = ""  # why its process ended by itself, other than by leaving
        self.forget()

    @property
    def process(self) -> Peer:
        """The process that runs here. To be asked only while there is one."""
        assert self.peer is not None
        return self.peer

    @property
    def waits(self) -> bool:
        """Whether a datagram that arrives now waits in the inbox."""
        return self.paused or self.service > 0 or self.busy_until is not None

    @property
    def is_full(self) -> bool:
        """Whether a datagram that has to wait finds no room."""
        return len(self.inbox) >= self.inbox_max and self.waits

    def forget(self) -> None:
        """Reset the state that ends with a process."""
        self.peer: Peer | None = None
        self.running = False  # for users: false from `leave` on, while the last datagrams go out
        self.departed = False  # whether its last process left, and did not crash
        self.paused = False
        self.in_step = False  # whether the process handles a datagram or a timer right now
        # Datagrams with their sources, refused ones with None; and their places in the log.
        self.inbox: deque[tuple[bytes, Address | None, int]] = deque()
        self.busy_until: int | None = None  # when a slow process is done with its current event
        self.at_timer = False  # whether that event is its timer
        self.due: int | None = None  # the time of its one timer in the event queue
        self.received: list[UserEffect] = []  # the events that it told its user
        self.watch_position: tuple[bytes, CausalContext] | None = None  # of its latest `inspect`
        self.wakes = (0, 0)  # (time, count) of its latest timers
        self.recent_wakes = (0, 0)  # the same, by millisecond

    def boot(self, seed: int, secret: bytes, now: int) -> Peer:
        """A new process, not started yet, from the records on the disk.

        `CrdtError` when these are damaged.
        """
        self.boots += 1
        self.powered = True
        self.trouble = ""
        if self.disk.is_damaged and not self.diskless:
            raise CrdtError("the checksum of the records is wrong")
        self.peer = peer = Peer(
            name=self.hostname or self.name,
            spare_names=bool(self.hostname),
            address=self.address._replace(host=f"172.17.0.{self.index % 250 + 2}")
            if self.address_from is AddressFrom.GUESS
            else self.address,
            address_from=self.address_from,
            second_address=self.second_address,
            secret=secret,
            wall=self.clocks.wall,
            uptime=self.clocks.monotonic,
            random=stream(seed, self.name, "choices", self.boots),
            entropy=stream(seed, self.name, "entropy", self.boots).randbytes,
            timing=self.timing,
            tags={},
            expected=self.expected,
            recovered=None if self.diskless else self.disk.read(now),
        )
        if self.memory_limit:
            size = peer.store.hashes.measure
            peer.store.limits = Limits(full=lambda: "full" * (size() >= self.memory_limit))
        self.member = peer.name
        self.running = True
        return peer
