"""The actions of plans, by name: faults of nodes and of the network, and what users do.

An action is a function of a simulation and named arguments. Each argument has a check, so an
impossible plan is refused before it runs. A step that has no effect when its turn comes (a crash of
a node that is down, a change at one) is left out: a plan must stay valid when steps are taken away.

The name of the function is the name of the step in saved plans, so it must not change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from inspect import signature
from typing import Any

from coterie.crdt import CrdtError, InsufficientRights, OutOfRange
from coterie.crdt.errors import OverLimit
from coterie.gossip.member import is_name
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.sim import inspection, maintenance
from coterie.sim.environment.disk import Health
from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.invariants.data import ACCOUNT, LEDGER
from coterie.sim.node_handle import Handle
from coterie.sim.partitions import SHAPES
from coterie.sim.plans.arguments import CHECKS, Argument, duration, parts_of
from coterie.sim.plans.packet_overrides import lay_down
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import NESTED, Place

Together = Callable[[Mapping[str, Any]], None]
"""Raises a `SimError` for arguments that do not fit each other."""


@dataclass(frozen=True, slots=True)
class Action:
    """One action: `perform(sim, **arguments)` returns False when it had no effect."""

    perform: Callable[..., bool]
    arguments: Mapping[str, Argument]
    data: bool = False
    """Whether it is a change of data by a user, and so no fault."""
    speech: bool = False
    """Whether it is an event, a query, or a call of an operator, and so no fault."""
    batch: bool = False
    """Whether it changes several values together, or for a time. That is not a fault."""
    ends: Sequence[str] = ()
    """The actions that it undoes. `shrink` takes a start and its end away together: apart, a start
    without its end is another, longer fault."""
    drawn: bool = True
    """Whether random plans have it, so that a sweep in which it never had an effect says so."""
    together: Together = lambda _: None

    @property
    def fault(self) -> bool:
        """Whether it is none of these."""
        return not (self.data or self.speech or self.batch)

    def check(self, given: Mapping[str, Any], nodes: set[str]) -> None:
        """`SimError` unless these arguments are possible in a cluster of these nodes."""
        name = self.perform.__name__
        for key in given:
            if key not in self.arguments:
                known = ", ".join(self.arguments)
                raise SimError(f"{name}: unknown argument {key!r}; known are {known}")
        for key, argument in self.arguments.items():
            if key in given:
                argument.check(given[key], f"{name}: {key}", nodes)
            elif argument.required:
                raise SimError(f"{name} needs {key}")
        self.together(given)


ACTIONS: dict[str, Action] = {}
"""Every action by its name; its decorator enters it."""


def action(
    optional: str = "", /, arguments: Mapping[str, Argument] = {}, **options: Any
) -> Callable[[Callable[..., bool]], Callable[..., bool]]:
    """Make a function an action, which is a fault unless the `options` say what else it is: see
    `Action`.

    Each argument has the check of its name. It is required unless it has a default; the names of
    those that the function passes on are in `optional`. `arguments` have checks of their own.
    """

    def enter(perform: Callable[..., bool]) -> Callable[..., bool]:
        _, *own = signature(perform).parameters.values()
        takes = {
            each.name: Argument(CHECKS[each.name], required=each.default is each.empty)
            for each in own
            if each.kind is not each.VAR_KEYWORD
        }
        takes |= {name: Argument(CHECKS[name], required=False) for name in optional.split()}
        ACTIONS[perform.__name__] = Action(perform, takes | {**arguments}, **options)
        return perform

    return enter


SESSIONS = "sessions"
"""The name of the map that `visit` writes to."""

# Faults of nodes.


def _valid_hostname(given: Mapping[str, Any]) -> None:
    if not is_name(given.get("hostname", "none")):
        raise SimError(f"hostname must be a valid member name, not {given['hostname']!r}")


@action(together=_valid_hostname)
def configure(
    sim: Simulation,
    node: str,
    diskless: bool = False,
    hostname: str = "",
    late: bool = False,
    memory_limit: int = 0,
    expects_all: bool = False,
    address: str = "",
) -> bool:
    """Change the settings of a node that has not started yet.

    With `hostname`, the member has no configured name. With `late`, the node does not start until
    a `restart` step. With `expects_all`, its setting `expected` names all nodes. `address` is
    "configured" if the node never changes its address, "guessed" if it first announces an address
    that no member reaches, "dual" if it sends from a second, IPv6 address, and "translated" if it
    does so without announcing that address.
    """
    host = sim._hosts[node]
    if host.boots:
        return False
    host.diskless |= diskless
    host.starts_late |= late
    host.hostname = hostname or host.hostname
    host.memory_limit = memory_limit or host.memory_limit
    host.expected = [*sim._hosts] if expects_all else host.expected
    if address == "configured":
        host.address_from = AddressFrom.CONFIGURATION
    elif address == "guessed":
        host.address_from, sim._world.calm = AddressFrom.GUESS, False
    elif address in ("dual", "translated"):
        host.seen_as = host.address._replace(host=f"fd00::{host.index + 1:x}")
        host.second_address = host.seen_as if address == "dual" else None
        sim._world._at_address[host.seen_as] = sim._world._given[host.seen_as] = host
    return True


@action()
def crash(sim: Simulation, node: str, power: bool = False) -> bool:
    """The process ends at once; with `power`, its host loses power."""
    return _if_running(sim[node], lambda handle: handle.crash(power=power))


@action(ends=["crash", "leave"])
def restart(
    sim: Simulation,
    node: str,
    lose_disk: bool = False,
    snapshot: str | None = None,
    clone: str | None = None,
) -> bool:
    """A new process starts, on the same disk, on an empty one, on the snapshot of this name, or on
    a copy of the disk of another node; of these, the last that is given.
    """
    disk = None if snapshot is None else sim.snapshots.get(snapshot)
    if sim[node].running or (snapshot is not None and clone is None and disk is None):
        return False
    if clone is not None:
        disk = sim[clone].snapshot()
    sim[node].restart(lose_disk=lose_disk and disk is None, disk=disk)
    return True


@action()
def snapshot(sim: Simulation, node: str, name: str) -> bool:
    """The content of the disk is kept under this name, for a restart."""
    sim.snapshots[name] = sim[node].snapshot()
    return True


def _two(given: Mapping[str, Any]) -> None:
    if given["a"] == given["b"]:
        raise SimError(f"a and b are two nodes, not {given['a']} twice")


@action(together=_two)
def swap(sim: Simulation, a: str, b: str) -> bool:
    """Two nodes that are down exchange their disks: each volume comes back under another name."""
    return _possible(lambda: sim[a].swap(sim[b]))


@action()
def pause(sim: Simulation, node: str) -> bool:
    """The process is paused."""
    return _if_running(sim[node], Handle.pause)


@action(ends=["pause"])
def resume(sim: Simulation, node: str) -> bool:
    """The process goes on."""
    return _if_running(sim[node], Handle.resume)


@action()
def leave(sim: Simulation, node: str, handover: float = 0.0) -> bool:
    """The member leaves, and its process ends; a paused one goes on first."""
    _if_running(sim[node], Handle.resume)
    return _if_running(sim[node], lambda handle: handle.leave(handover))


@action(drawn=False)
def skew(sim: Simulation, node: str, seconds: float) -> bool:
    """The wall clock is this many seconds ahead from now on."""
    return _if_running(sim[node], lambda handle: handle.skew(seconds))


@action(ends=["drift"])
def drift(sim: Simulation, node: str, rate: float) -> bool:
    """Both clocks gain that many seconds per second from now on."""
    sim[node].drift(rate)
    return True


def _forward(given: Mapping[str, Any]) -> None:
    if given.get("monotonic") and given["seconds"] < 0:
        raise SimError("jump: the monotonic clock only moves forward: seconds is a number from 0")


@action(together=_forward)
def jump(sim: Simulation, node: str, seconds: float, monotonic: bool = False) -> bool:
    """The wall clock jumps; with `monotonic`, both clocks do, forward only."""
    sim[node].jump(seconds, monotonic=monotonic)
    return True


@action(arguments={"seconds": Argument(duration)}, ends=["slow"])
def slow(sim: Simulation, node: str, seconds: float, inbox: int | None = None) -> bool:
    """The process needs this many seconds for every event from now on."""
    sim[node].slow(seconds, *([] if inbox is None else [inbox]))
    return True


@action()
def rebind(sim: Simulation, node: str, forwarded: bool = True) -> bool:
    """A NAT gives the node a new address."""
    sim[node].rebind(forwarded=forwarded)
    return True


@action(arguments=parts_of(Health), ends=["disk"])
def disk(sim: Simulation, node: str, **health: float) -> bool:
    """The disk has these faults from now on, and no others."""
    sim[node].disk(**health)
    return True


@action()
def rot(sim: Simulation, node: str, records: int = 1) -> bool:
    """A bit flips in that many records of the disk."""
    return sim[node].rot(records) > 0


@action()
def damage(sim: Simulation, node: str, name: str, key: str) -> bool:
    """Lose one entry of a map from the memory of a process."""
    return _possible(lambda: maintenance.damage(sim[node], name, key))


# Faults of the network.


@action(drawn=False)
def partition(sim: Simulation, groups: list[list[str]], one_way: bool = False) -> bool:
    """Only nodes of one group reach each other."""
    sim.partition(*groups, one_way=one_way)
    return True


@action(ends=["partition", "cut", "sever"], drawn=False)
def heal(sim: Simulation) -> bool:
    """The partition and every cut end."""
    sim.heal()
    return True


@action()
def cut(sim: Simulation, name: str, pairs: list[list[str]], flap: float = 0.0) -> bool:
    """The first of each pair no longer reaches the second; with `flap`, in turns of that many
    seconds.
    """
    sim.cut([(source, destination) for source, destination in pairs], name=name, flap=flap)
    return True


@action()
def sever(
    sim: Simulation,
    name: str,
    shape: str,
    nodes: list[str],
    flap: float = 0.0,
    refuses: bool = False,
) -> bool:
    """A cut of one of the `SHAPES`, over these nodes in this order; with `refuses`, by a firewall
    that rejects.
    """
    sim.cut(SHAPES[shape](nodes), name=name, flap=flap, refuses=refuses)
    return True


@action(ends=["cut", "sever"])
def mend(sim: Simulation, name: str) -> bool:
    """The cut of this name ends."""
    cut = sim.cuts.get(name)
    if cut is None or not cut.active:
        return False
    cut.heal()
    return True


@action(arguments=parts_of(Faults), ends=["link"], together=_two)
def link(sim: Simulation, a: str, b: str, **faults: float) -> bool:
    """The direction from a to b has these faults from now on; the others are as everywhere."""
    sim.link(a, b, **faults)
    return True


@action(drawn=False, together=_two)
def fate(sim: Simulation, a: str, b: str, arrives: Sequence[float] = ()) -> bool:
    """The next datagram from a to b arrives once for each of these delays in seconds; with none, it
    is lost.
    """
    lay_down(sim, a, b, arrives)
    return True


@action()
def lie(sim: Simulation, node: str, what: str, about: str, accuser: str | None = None) -> bool:
    """A member lies to all others about a member. An accusation may be in the name of a third."""
    return _possible(lambda: sim[node].lie(what, about, accuser or node))


@action()
def garble(sim: Simulation, node: str, times: int = 1) -> bool:
    """Send a malformed variant before each of the next `times` messages of a member."""
    return _possible(lambda: maintenance.garble(sim[node], times))


@action()
def lose_services(sim: Simulation, node: str) -> bool:
    """Remove the service records of the other members, which have to write them again."""
    return _possible(lambda: maintenance.lose_services(sim[node]))


@action()
def notice_exit(sim: Simulation, node: str, who: str) -> bool:
    """Report a crashed process to a member, as the operating system does within a local group."""
    return _possible(lambda: maintenance.notice_exit(sim[node], sim[who]))


@action()
def expel(sim: Simulation, node: str, who: str, secret: str) -> bool:
    """An operator expels a member: this becomes the only secret, and all others get it."""
    return _possible(lambda: sim[node].expel(who, secret))


# Events, queries, and the calls of operators.


@action(speech=True)
def broadcast(
    sim: Simulation, node: str, topic: str, payload: object = None, times: int = 1, size: int = 0
) -> bool:
    """A user sends an event to those of all nodes; that many times, as long as there is room. With
    `size`, a text of that many letters goes with the payload.
    """
    if size:
        payload = [payload, " ".join(map(str, range(size)))[:size]]
    said = [_possible(lambda: sim[node].broadcast(topic, payload) > 0) for _ in range(times)]
    return any(said)


@action("payload only relays think decline zone", speech=True)
def query(sim: Simulation, node: str, topic: str, timeout: float, **options: Any) -> bool:
    """A user sends a query to those of all nodes, or `only` of some; after `think` seconds these
    answer, or decline.
    """
    return _possible(lambda: sim[node].query(topic, timeout=timeout, **options) > 0)


@action(speech=True)
def set_tags(sim: Simulation, node: str, tags: dict[str, str]) -> bool:
    """A member has these tags and no others from now on."""
    return _possible(lambda: sim[node].set_tags(tags))


@action(speech=True)
def force_leave(sim: Simulation, node: str, who: str) -> bool:
    """An operator forces a member to leave that is suspected or failed."""
    return _possible(lambda: sim[node].force_leave(who))


@action(speech=True)
def add_secret(sim: Simulation, node: str, secret: str) -> bool:
    """An operator lets a further secret in."""
    return _possible(lambda: sim[node].add_secret(secret))


@action(speech=True)
def remove_secret(sim: Simulation, node: str, secret: str) -> bool:
    """An operator removes a secret; the one in the settings of all nodes is "first"."""
    return _possible(lambda: sim[node].remove_secret(secret))


@action(speech=True)
def arrive(sim: Simulation, node: str, topic: str, entry: str) -> bool:
    """A user adds an entry to a topic of presence."""
    return _possible(lambda: sim[node].arrive(topic, entry))


@action(speech=True)
def depart(sim: Simulation, node: str, topic: str, entry: str) -> bool:
    """A user removes an entry that was added there."""
    return _possible(lambda: sim[node].depart(topic, entry))


@action(speech=True)
def offer(sim: Simulation, node: str, name: str) -> bool:
    """A user registers an instance of a service."""
    return _possible(lambda: sim[node].offer(name))


@action(speech=True)
def withdraw(sim: Simulation, node: str, name: str) -> bool:
    """A user deregisters it."""
    return _possible(lambda: sim[node].withdraw(name))


@action(speech=True)
def stand(sim: Simulation, node: str, name: str, majority: bool = False) -> bool:
    """A member becomes a candidate."""
    return _possible(lambda: sim[node].stand(name, majority=majority))


@action(speech=True)
def resign(sim: Simulation, node: str, name: str) -> bool:
    """A candidate gives up, or a leader lets others lead."""
    return _possible(lambda: sim[node].resign(name))


@action(speech=True)
def hit(
    sim: Simulation, node: str, name: str, exact: bool = False, times: int = 1, per: float = 2.0
) -> bool:
    """A user uses a limit, that many times at once."""
    return _possible(lambda: sim[node].hit(name, times, exact=exact, per=per))


@action(speech=True)
def sharded(sim: Simulation, node: str, verb: str, key: str) -> bool:
    """A user puts, gets or deletes an entry of a sharded map."""
    return _possible(lambda: sim[node].sharded(verb, key))


@action(speech=True)
def invalidate(sim: Simulation, node: str, key: str | None = None) -> bool:
    """Invalidate one key of a cache at all members, or the whole cache."""
    return _possible(lambda: maintenance.invalidate(sim[node], key))


@action(speech=True)
def backup(sim: Simulation, node: str, name: str) -> bool:
    """Make a backup, and keep it under this name."""
    with suppress(SimError):
        sim.backups[name] = maintenance.back_up(sim[node])
        return True
    return False


@action(speech=True)
def restore(sim: Simulation, node: str, name: str) -> bool:
    """Merge the backup of this name."""
    pieces = sim.backups.get(name)
    return pieces is not None and _possible(lambda: maintenance.restore(sim[node], pieces))


@action(speech=True)
def inspect(sim: Simulation, node: str) -> bool:
    """Read every view of a node, and check that the views agree."""
    return _possible(lambda: inspection.inspect(sim[node]))


@action(speech=True)
def verify(sim: Simulation, node: str, who: str) -> bool:
    """Compare all data with another member, as `coterie verify` does."""
    return _possible(lambda: maintenance.verify(sim[node], sim[who]))


@action(speech=True)
def join(sim: Simulation, node: str, who: str) -> bool:
    """Add the address of another node to the join addresses of a running member."""
    return _possible(lambda: maintenance.join(sim[node], sim[who]))


@action(speech=True)
def purge(sim: Simulation, node: str, name: str) -> bool:
    """Remove the counter tombstones of an erased name, once all members have seen the erasure."""
    return _possible(lambda: maintenance.purge(sim[node], name))


def _possible(say: Callable[[], bool]) -> bool:
    """The result of the call; False too when it fails: the node is down, paused or full."""
    try:
        return say()
    except (SimError, OverLimit):
        return False


# Changes of several values together.


class ChangeOfMindError(Exception):
    """Ends the block of a batch, of which nothing happens then."""


@action(batch=True)
def move(
    sim: Simulation, node: str, amount: int, source: str, target: str, regret: bool = False
) -> bool:
    """A user moves an amount from one account to another, and notes it in the ledger; with
    `regret`, an error comes last.
    """
    handle = sim[node]
    if not handle.running:
        return False
    accounts = ACCOUNT + source, ACCOUNT + target
    sim._world.watch.data.batches.moves(*accounts)
    with suppress(ChangeOfMindError, OutOfRange, OverLimit), handle.batch():
        handle.counter(accounts[0]).decrement(amount)
        handle.counter(accounts[1]).increment(amount)
        handle.map(LEDGER).update({"in": amount, "out": -amount})
        if regret:
            raise ChangeOfMindError
    return True


@action(batch=True)
def drop(sim: Simulation, node: str, name: str) -> bool:
    """A user drops a name."""
    try:
        sim[node].drop(name)
    except (KeyError, SimError, OverLimit):
        return False
    return True


@action(arguments={"seconds": Argument(duration)}, batch=True)
def visit(sim: Simulation, node: str, visitor: str, seconds: float) -> bool:
    """A user begins or prolongs a session, which lives for that many seconds."""
    handle = sim[node]
    if not handle.running or not seconds:
        return False
    return _possible(lambda: bool(handle.map(SESSIONS).put(visitor, round(sim.now, 3), seconds)))


@action(batch=True)
def erase(sim: Simulation, node: str, name: str, key: str | None = None) -> bool:
    """Erase a value, or one of its keys."""
    return _possible(lambda: maintenance.erase(sim[node], name, key))


@action(batch=True)
def undelete(sim: Simulation, node: str, name: str) -> bool:
    """Write again what the backup of this name has, and the node lacks."""
    pieces = sim.backups.get(name)
    return pieces is not None and _possible(lambda: maintenance.undelete(sim[node], pieces))


@action(arguments={"seconds": Argument(duration, required=False)}, batch=True)
def expire(sim: Simulation, node: str, name: str, seconds: float | None = None) -> bool:
    """Drop a name after `seconds`. Without `seconds`, cancel that."""
    return _possible(lambda: maintenance.expire(sim[node], name, seconds))


# Changes of data.

CHANGES: dict[str, tuple[str, str]] = {
    "increment": ("counter gcounter bounded", "amount"),
    "decrement": ("counter bounded", "amount"),
    "reset": ("counter", ""),
    "transfer": ("bounded", "amount to"),
    "enable": ("flag", ""),
    "disable": ("flag", ""),
    "assign": ("register mvregister", "value"),
    "add": ("set", "element"),
    "discard": ("set", "element"),
    "remove": ("set", "element"),
    "clear": ("set", ""),
    "put": ("map", "key value"),
    "update": ("map", "entries"),
    "delete": ("map ormap", "key"),
}
"""Each change by a user: the types that have it, the usual one first, and its arguments beside
`node`, `name`, `type` and `path`, in the order of the method's parameters."""

PRESENT = frozenset({"remove", "delete"})
"""The changes that need an existing element or key."""


def place(do: str, arguments: Mapping[str, Any]) -> Place:
    """The value that a change with these arguments changes."""
    usual = CHANGES[do][0].split()[0]
    return Place(arguments.get("type", usual), arguments["name"], arguments.get("path", ""))


def _enter(do: str) -> None:
    """Make a change an action."""
    kinds, given = (words.split() for words in CHANGES[do])

    def perform(sim: Simulation, **arguments: Any) -> bool:
        values = [arguments[name] for name in given]
        return _changed(sim, arguments["node"], place(do, arguments), do, values)

    def kind(value: Any, what: str, _: set[str]) -> None:
        if value not in kinds:
            raise SimError(f"{what} is one of {', '.join(kinds)}, not {value!r}")

    def together(arguments: Mapping[str, Any]) -> None:
        where = place(do, arguments)
        if where.path and where.kind not in NESTED:
            raise SimError(f"{do}: there is no {where.kind} within a map: leave path out")

    perform.__name__ = do
    takes = {
        name: Argument(CHECKS[name], required=name != "path")
        for name in ("node", "name", "path", *given)
    }
    takes["type"] = Argument(kind, required=False)
    ACTIONS[do] = Action(perform, takes, data=True, together=together)


for _do in CHANGES:
    _enter(_do)


def check_ends(actions: Mapping[str, Action]) -> None:
    """`TypeError` when an action undoes one that does not exist: `shrink` would never find it."""
    for name, each in actions.items():
        for undone in each.ends:
            if undone not in actions:
                raise TypeError(f"the action {name} ends {undone!r}, and there is no such action")


check_ends(ACTIONS)


def _changed(sim: Simulation, node: str, where: Place, do: str, given: list[Any]) -> bool:
    """Change a value; False when that is impossible: the value has another type, or a node, an
    element or a right is missing.
    """
    if not sim[node].running:
        return False
    try:
        value = where.open(sim[node])
        if do == "transfer":
            own, to = sim._world.member_of(node), sim._world.member_of(given[1])
            is_name_conflict = own == to and node != given[1]
            given = [given[0], to]
            if is_name_conflict or sim[node].members().get(to) != "alive":
                return False
    except CrdtError:
        return False
    if do in PRESENT and given[0] not in value:
        return False
    try:
        getattr(value, "set" if do == "assign" else do)(*given)
    except (InsufficientRights, OutOfRange, OverLimit):
        return False
    return True


def _if_running(handle: Handle, act: Callable[[Handle], object]) -> bool:
    if not handle.running:
        return False
    act(handle)
    return True
