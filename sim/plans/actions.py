"""The actions that plan steps can perform: node faults, network faults and application calls.

An action is a function that takes a simulation and named arguments. Every argument has a validator,
so an invalid plan is rejected before it runs. A step that cannot take effect at its scheduled time,
such as a crash of a node that is already down, is skipped and returns False. This keeps a plan
valid when shrinking removes steps.

Saved plans refer to actions by function name, so these functions must not be renamed.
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
from coterie.sim import inspection, maintenance, sharded_maintenance
from coterie.sim.environment.disk import Health
from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.invariants.data import ACCOUNT_PREFIX, LEDGER
from coterie.sim.node_handle import Handle
from coterie.sim.partitions import SHAPES
from coterie.sim.plans.arguments import CHECKS, Argument, duration, field_arguments
from coterie.sim.plans.packet_overrides import override_next_datagram
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import NESTABLE_TYPES, ValuePath

CrossCheck = Callable[[Mapping[str, Any]], None]
"""Validates a combination of arguments, and raises `SimError` if they conflict."""


@dataclass(frozen=True, slots=True)
class Action:
    """A plan action. `perform(sim, **arguments)` returns False if the step had no effect."""

    perform: Callable[..., bool]
    arguments: Mapping[str, Argument]
    data: bool = False
    """Whether the action is an application's write to a single value."""
    messaging: bool = False
    """Whether the action is a messaging, coordination or operator call."""
    batch: bool = False
    """Whether the action changes several values atomically, or sets an expiry."""
    ends: Sequence[str] = ()
    """The actions that this action undoes.

    `shrink` removes a fault together with the step that ends it. Removing only the end would turn
    the fault into a different, longer fault.
    """
    drawn: bool = True
    """Whether random plans use the action. If so, a sweep reports when the action never took
    effect.
    """
    cross_check: CrossCheck = lambda _: None

    @property
    def fault(self) -> bool:
        """Whether the action injects a fault, as opposed to a normal application or operator
        call.
        """
        return not (self.data or self.messaging or self.batch)

    def check(self, given: Mapping[str, Any], nodes: set[str]) -> None:
        """Raise `SimError` unless the arguments in `given` are valid for a cluster of `nodes`."""
        name = self.perform.__name__
        for key in given:
            if key not in self.arguments:
                expected = ", ".join(self.arguments)
                raise SimError(f"{name}: unknown argument {key!r}; expected one of {expected}")
        for key, argument in self.arguments.items():
            if key in given:
                argument.check(given[key], f"{name}: {key}", nodes)
            elif argument.required:
                raise SimError(f"{name} requires {key}")
        self.cross_check(given)


ACTIONS: dict[str, Action] = {}
"""All actions, by name. The `action` decorator adds the entries."""


def action(
    optional: str = "", /, arguments: Mapping[str, Argument] = {}, **options: Any
) -> Callable[[Callable[..., bool]], Callable[..., bool]]:
    """Register the decorated function as an action.

    Each parameter of the function is validated by the entry with the same name in `CHECKS`, and is
    required unless it has a default.

    Args:
        optional: Space-separated names of the arguments that the function accepts through `**`.
        arguments: Arguments with custom validators.
        **options: Fields of `Action`. By default, the action counts as a fault.
    """

    def register(perform: Callable[..., bool]) -> Callable[..., bool]:
        _, *parameters = signature(perform).parameters.values()
        declared = {
            parameter.name: Argument(
                CHECKS[parameter.name], required=parameter.default is parameter.empty
            )
            for parameter in parameters
            if parameter.kind is not parameter.VAR_KEYWORD
        }
        declared |= {name: Argument(CHECKS[name], required=False) for name in optional.split()}
        ACTIONS[perform.__name__] = Action(perform, declared | {**arguments}, **options)
        return perform

    return register


SESSIONS = "sessions"
"""The name of the map that `visit` writes to."""

# Node faults.


def _check_hostname(given: Mapping[str, Any]) -> None:
    if not is_name(given.get("hostname", "none")):
        raise SimError(f"hostname must be a valid member name, got {given['hostname']!r}")


@action(cross_check=_check_hostname)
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

    With `hostname`, the member has no configured name. With `late`, the node does not start until a
    `restart` step. With `expects_all`, the `expected` setting lists all nodes. `address` is one of:

    * "configured": the node never changes its address.
    * "guessed": the node first advertises an address that no member can reach.
    * "dual": the node sends from a second, IPv6 address.
    * "translated": like "dual", but the node does not advertise the second address.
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
        host.address_from, sim._driver.calm = AddressFrom.GUESS, False
    elif address in ("dual", "translated"):
        host.source_address = host.address._replace(host=f"fd00::{host.index + 1:x}")
        host.second_address = host.source_address if address == "dual" else None
        sim._driver._hosts_by_address[host.source_address] = sim._driver._nat_addresses[
            host.source_address
        ] = host
    return True


@action()
def crash(sim: Simulation, node: str, power: bool = False) -> bool:
    """Kill the process. With `power`, also cut the host's power."""
    return _if_running(sim[node], lambda handle: handle.crash(power=power))


@action(ends=["crash", "leave"])
def restart(
    sim: Simulation,
    node: str,
    lose_disk: bool = False,
    snapshot: str | None = None,
    clone: str | None = None,
) -> bool:
    """Start a new process, by default from the node's existing disk.

    The process can instead start from an empty disk (`lose_disk`), from a named `snapshot`, or from
    a copy of the disk of the node `clone`. If several are given, the later option in this list
    wins.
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
    """Save the contents of the disk under `name`, for a later `restart`."""
    sim.snapshots[name] = sim[node].snapshot()
    return True


def _check_distinct_nodes(given: Mapping[str, Any]) -> None:
    if given["a"] == given["b"]:
        raise SimError(f"a and b must be different nodes, got {given['a']} twice")


@action(cross_check=_check_distinct_nodes)
def swap(sim: Simulation, a: str, b: str) -> bool:
    """Exchange the disks of two stopped nodes, so that each volume returns under a new name."""
    return _attempt(lambda: sim[a].swap(sim[b]))


@action()
def pause(sim: Simulation, node: str) -> bool:
    """Pause the process."""
    return _if_running(sim[node], Handle.pause)


@action(ends=["pause"])
def resume(sim: Simulation, node: str) -> bool:
    """Resume the process."""
    return _if_running(sim[node], Handle.resume)


@action()
def leave(sim: Simulation, node: str, handover: float = 0.0) -> bool:
    """Leave the cluster and exit. A paused process is resumed first."""
    _if_running(sim[node], Handle.resume)
    return _if_running(sim[node], lambda handle: handle.leave(handover))


@action(drawn=False)
def skew(sim: Simulation, node: str, seconds: float) -> bool:
    """Set the wall clock `seconds` ahead of the true time."""
    return _if_running(sim[node], lambda handle: handle.skew(seconds))


@action(ends=["drift"])
def drift(sim: Simulation, node: str, rate: float) -> bool:
    """Make both clocks gain `rate` seconds per second."""
    sim[node].drift(rate)
    return True


def _check_monotonic_jump(given: Mapping[str, Any]) -> None:
    if given.get("monotonic") and given["seconds"] < 0:
        raise SimError(
            "jump: the monotonic clock only moves forward, so seconds cannot be negative"
        )


@action(cross_check=_check_monotonic_jump)
def jump(sim: Simulation, node: str, seconds: float, monotonic: bool = False) -> bool:
    """Move the wall clock by `seconds`. With `monotonic`, move both clocks, forward only."""
    sim[node].jump(seconds, monotonic=monotonic)
    return True


@action(arguments={"seconds": Argument(duration)}, ends=["slow"])
def slow(sim: Simulation, node: str, seconds: float, inbox: int | None = None) -> bool:
    """Make the process take `seconds` to handle each event."""
    sim[node].slow(seconds, *([] if inbox is None else [inbox]))
    return True


@action()
def rebind(sim: Simulation, node: str, forwarded: bool = True) -> bool:
    """Give the node a new NAT address."""
    sim[node].rebind(forwarded=forwarded)
    return True


@action(arguments=field_arguments(Health), ends=["disk"])
def disk(sim: Simulation, node: str, **health: float) -> bool:
    """Replace the fault settings of the disk."""
    sim[node].disk(**health)
    return True


@action()
def rot(sim: Simulation, node: str, records: int = 1) -> bool:
    """Flip one bit in each of `records` disk records."""
    return sim[node].rot(records) > 0


@action()
def damage(sim: Simulation, node: str, name: str, key: str) -> bool:
    """Lose one entry of a map from the memory of a process."""
    return _attempt(lambda: maintenance.damage(sim[node], name, key))


# Network faults.


@action(drawn=False)
def partition(sim: Simulation, groups: list[list[str]], one_way: bool = False) -> bool:
    """Block traffic between `groups`."""
    sim.partition(*groups, one_way=one_way)
    return True


@action(ends=["partition", "cut", "sever"], drawn=False)
def heal(sim: Simulation) -> bool:
    """Remove the partition and all cuts."""
    sim.heal()
    return True


@action()
def cut(sim: Simulation, name: str, pairs: list[list[str]], flap: float = 0.0) -> bool:
    """Block each (source, destination) pair. With `flap`, toggle the cut every `flap` seconds."""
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
    """Apply a cut from `SHAPES` to `nodes`, in order. With `refuses`, return ICMP errors."""
    sim.cut(SHAPES[shape](nodes), name=name, flap=flap, refuses=refuses)
    return True


@action(ends=["cut", "sever"])
def mend(sim: Simulation, name: str) -> bool:
    """Heal the cut called `name`."""
    cut = sim.cuts.get(name)
    if cut is None or not cut.active:
        return False
    cut.heal()
    return True


@action(arguments=field_arguments(Faults), ends=["link"], cross_check=_check_distinct_nodes)
def link(sim: Simulation, a: str, b: str, **faults: float) -> bool:
    """Override the faults of the link from `a` to `b`. Omitted faults use the network defaults."""
    sim.link(a, b, **faults)
    return True


@action(drawn=False, cross_check=_check_distinct_nodes)
def fate(sim: Simulation, a: str, b: str, arrives: Sequence[float] = ()) -> bool:
    """Deliver the next datagram from `a` to `b` once per delay in `arrives`, given in seconds.

    If `arrives` is empty, the datagram is lost.
    """
    override_next_datagram(sim, a, b, arrives)
    return True


@action()
def lie(sim: Simulation, node: str, what: str, about: str, accuser: str | None = None) -> bool:
    """Send a forged claim about a member to all members, optionally in the name of `accuser`."""
    return _attempt(lambda: sim[node].lie(what, about, accuser or node))


@action()
def garble(sim: Simulation, node: str, times: int = 1) -> bool:
    """Send a malformed variant before each of the next `times` messages of a member."""
    return _attempt(lambda: maintenance.garble(sim[node], times))


@action()
def lose_services(sim: Simulation, node: str) -> bool:
    """Remove the service records of the other members, which must then rewrite their records."""
    return _attempt(lambda: maintenance.lose_services(sim[node]))


@action()
def notice_exit(sim: Simulation, node: str, who: str) -> bool:
    """Report a crashed process to a member, as the operating system does within a local group."""
    return _attempt(lambda: maintenance.notice_exit(sim[node], sim[who]))


@action()
def expel(sim: Simulation, node: str, who: str, secret: str) -> bool:
    """Expel the member `who`, by making `secret` the only secret of all remaining members."""
    return _attempt(lambda: sim[node].expel(who, secret))


# Messaging, coordination and operator calls.


@action(messaging=True)
def broadcast(
    sim: Simulation, node: str, topic: str, payload: object = None, times: int = 1, size: int = 0
) -> bool:
    """Broadcast a user event up to `times` times, as queue capacity allows.

    With `size`, pad the payload with a string of `size` characters.
    """
    if size:
        payload = [payload, " ".join(map(str, range(size)))[:size]]
    results = [_attempt(lambda: sim[node].broadcast(topic, payload) > 0) for _ in range(times)]
    return any(results)


@action("payload only relays think decline zone", messaging=True)
def query(sim: Simulation, node: str, topic: str, timeout: float, **options: Any) -> bool:
    """Send a query. See `Handle.query` for the options."""
    return _attempt(lambda: sim[node].query(topic, timeout=timeout, **options) > 0)


@action(messaging=True)
def set_tags(sim: Simulation, node: str, tags: dict[str, str]) -> bool:
    """Replace the tags of a member."""
    return _attempt(lambda: sim[node].set_tags(tags))


@action(messaging=True)
def force_leave(sim: Simulation, node: str, who: str) -> bool:
    """Force the suspected or failed member `who` to leave."""
    return _attempt(lambda: sim[node].force_leave(who))


@action(messaging=True)
def add_secret(sim: Simulation, node: str, secret: str) -> bool:
    """Add a secret to the keyring."""
    return _attempt(lambda: sim[node].add_secret(secret))


@action(messaging=True)
def remove_secret(sim: Simulation, node: str, secret: str) -> bool:
    """Remove a secret from the keyring. The initially configured secret is called "first"."""
    return _attempt(lambda: sim[node].remove_secret(secret))


@action(messaging=True)
def arrive(sim: Simulation, node: str, topic: str, entry: str) -> bool:
    """Add an entry to a presence topic."""
    return _attempt(lambda: sim[node].arrive(topic, entry))


@action(messaging=True)
def depart(sim: Simulation, node: str, topic: str, entry: str) -> bool:
    """Remove a presence entry that the same node added."""
    return _attempt(lambda: sim[node].depart(topic, entry))


@action(messaging=True)
def offer(sim: Simulation, node: str, name: str) -> bool:
    """Register a service instance."""
    return _attempt(lambda: sim[node].offer(name))


@action(messaging=True)
def withdraw(sim: Simulation, node: str, name: str) -> bool:
    """Deregister a service instance."""
    return _attempt(lambda: sim[node].withdraw(name))


@action(messaging=True)
def stand(sim: Simulation, node: str, name: str, majority: bool = False) -> bool:
    """Become a candidate in an election."""
    return _attempt(lambda: sim[node].stand(name, majority=majority))


@action(messaging=True)
def resign(sim: Simulation, node: str, name: str) -> bool:
    """Withdraw from an election, giving up leadership if the node is the leader."""
    return _attempt(lambda: sim[node].resign(name))


@action(messaging=True)
def hit(
    sim: Simulation, node: str, name: str, exact: bool = False, times: int = 1, per: float = 2.0
) -> bool:
    """Count `times` hits against a rate limit in a single call."""
    return _attempt(lambda: sim[node].hit(name, times, exact=exact, per=per))


@action(messaging=True)
def sharded(sim: Simulation, node: str, verb: str, key: str, seconds: float | None = None) -> bool:
    """Put, get, list, delete or increment an entry of a sharded map. `seconds` is a put's TTL."""
    return _attempt(lambda: sim[node].sharded(verb, key, seconds))


@action(messaging=True)
def shard_backup(sim: Simulation, node: str, key: str) -> bool:
    """Take a snapshot of the shard that contains `key`."""
    return _attempt(lambda: sharded_maintenance.back_up(sim[node], key))


@action(messaging=True)
def shard_restore(sim: Simulation, node: str, key: str) -> bool:
    """Merge the latest snapshot of the shard that contains `key`."""
    return _attempt(lambda: sharded_maintenance.restore(sim[node], key))


@action(messaging=True)
def shard_put(sim: Simulation, node: str, key: str) -> bool:
    """Write an entry of the sharded map that `shard_erase` erases."""
    return _attempt(lambda: sharded_maintenance.put_erasable(sim[node], key))


@action(messaging=True)
def shard_erase(sim: Simulation, node: str, key: str | None = None) -> bool:
    """Erase one or all of the entries that `shard_put` wrote."""
    return _attempt(lambda: sharded_maintenance.erase(sim[node], key))


@action(messaging=True)
def invalidate(sim: Simulation, node: str, key: str | None = None) -> bool:
    """Invalidate one key of a cache at all members, or the whole cache."""
    return _attempt(lambda: maintenance.invalidate(sim[node], key))


@action(messaging=True)
def backup(sim: Simulation, node: str, name: str) -> bool:
    """Make a backup and save it under `name`."""
    with suppress(SimError):
        sim.backups[name] = maintenance.back_up(sim[node])
        return True
    return False


@action(messaging=True)
def restore(sim: Simulation, node: str, name: str) -> bool:
    """Merge the backup called `name`."""
    chunks = sim.backups.get(name)
    return chunks is not None and _attempt(lambda: maintenance.restore(sim[node], chunks))


@action(messaging=True)
def inspect(sim: Simulation, node: str) -> bool:
    """Read every view of a node, and check that the views agree."""
    return _attempt(lambda: inspection.inspect(sim[node]))


@action(messaging=True)
def verify(sim: Simulation, node: str, who: str) -> bool:
    """Compare all data with another member, as `coterie verify` does."""
    return _attempt(lambda: maintenance.verify(sim[node], sim[who]))


@action(messaging=True)
def join(sim: Simulation, node: str, who: str) -> bool:
    """Add the address of another node to the join addresses of a running member."""
    return _attempt(lambda: maintenance.join(sim[node], sim[who]))


@action(messaging=True)
def purge(sim: Simulation, node: str, name: str) -> bool:
    """Remove the invisible leaves of an erased name, once all members have seen the erasure."""
    return _attempt(lambda: maintenance.purge(sim[node], name))


def _attempt(operation: Callable[[], bool]) -> bool:
    """Return the result of `operation`, or False if the node is down, paused or full."""
    try:
        return operation()
    except (SimError, OverLimit):
        return False


# Batches and expiry.


class AbortBatchError(Exception):
    """Raised inside a batch to roll the batch back."""


@action(batch=True)
def move(
    sim: Simulation, node: str, amount: int, source: str, target: str, regret: bool = False
) -> bool:
    """Move `amount` between two accounts and update the ledger, in a single batch.

    With `regret`, abort the batch after the last write.
    """
    handle = sim[node]
    if not handle.running:
        return False
    accounts = ACCOUNT_PREFIX + source, ACCOUNT_PREFIX + target
    sim._driver.checkers.data.batches.register_accounts(*accounts)
    with suppress(AbortBatchError, OutOfRange, OverLimit), handle.batch():
        handle.counter(accounts[0]).decrement(amount)
        handle.counter(accounts[1]).increment(amount)
        handle.map(LEDGER).update({"in": amount, "out": -amount})
        if regret:
            raise AbortBatchError
    return True


@action(batch=True)
def drop(sim: Simulation, node: str, name: str) -> bool:
    """Drop the value called `name`."""
    try:
        sim[node].drop(name)
    except (KeyError, SimError, OverLimit):
        return False
    return True


@action(arguments={"seconds": Argument(duration)}, batch=True)
def visit(sim: Simulation, node: str, visitor: str, seconds: float) -> bool:
    """Start or extend the session of `visitor`, with a TTL of `seconds`."""
    handle = sim[node]
    if not handle.running or not seconds:
        return False
    return _attempt(lambda: bool(handle.map(SESSIONS).put(visitor, round(sim.now, 3), seconds)))


@action(batch=True)
def erase(sim: Simulation, node: str, name: str, key: str | None = None) -> bool:
    """Erase a value, or one of its keys."""
    return _attempt(lambda: maintenance.erase(sim[node], name, key))


@action(batch=True)
def undelete(sim: Simulation, node: str, name: str) -> bool:
    """Rewrite the deleted entries that the backup called `name` contains."""
    chunks = sim.backups.get(name)
    return chunks is not None and _attempt(lambda: maintenance.undelete(sim[node], chunks))


@action(arguments={"seconds": Argument(duration, required=False)}, batch=True)
def expire(sim: Simulation, node: str, name: str, seconds: float | None = None) -> bool:
    """Schedule `name` to be dropped after `seconds`. Without `seconds`, cancel the expiry."""
    return _attempt(lambda: maintenance.expire(sim[node], name, seconds))


# Writes to single values.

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
"""Maps each write action to (supported types, arguments), both separated by spaces.

The first type is the default. The arguments are in the order of the method's parameters, and are in
addition to `node`, `name`, `type` and `path`.
"""

NEEDS_EXISTING_KEY = frozenset({"remove", "delete"})
"""The write actions that require the element or key to exist."""


def write_target(do: str, arguments: Mapping[str, Any]) -> ValuePath:
    """Return the value that the write action `do` modifies."""
    default_type = CHANGES[do][0].split()[0]
    return ValuePath(
        arguments.get("type", default_type), arguments["name"], arguments.get("path", "")
    )


def _register_change(do: str) -> None:
    """Register the entry `do` of `CHANGES` as an action."""
    kinds, parameter_names = (names.split() for names in CHANGES[do])

    def perform(sim: Simulation, **arguments: Any) -> bool:
        values = [arguments[name] for name in parameter_names]
        return _apply_change(sim, arguments["node"], write_target(do, arguments), do, values)

    def check_type(value: Any, label: str, _: set[str]) -> None:
        if value not in kinds:
            raise SimError(f"{label} must be one of {', '.join(kinds)}, got {value!r}")

    def cross_check(arguments: Mapping[str, Any]) -> None:
        target = write_target(do, arguments)
        if target.path and target.kind not in NESTABLE_TYPES:
            raise SimError(f"{do}: a {target.kind} cannot be nested in a map; omit path")

    perform.__name__ = do
    declared = {
        name: Argument(CHECKS[name], required=name != "path")
        for name in ("node", "name", "path", *parameter_names)
    }
    declared["type"] = Argument(check_type, required=False)
    ACTIONS[do] = Action(perform, declared, data=True, cross_check=cross_check)


for _do in CHANGES:
    _register_change(_do)


def check_ends(actions: Mapping[str, Action]) -> None:
    """Raise `TypeError` if an action undoes an unknown action, which `shrink` could never match."""
    for name, declared in actions.items():
        for undone in declared.ends:
            if undone not in actions:
                raise TypeError(f"the action {name} ends the unknown action {undone!r}")


check_ends(ACTIONS)


def _apply_change(
    sim: Simulation, node: str, target: ValuePath, do: str, values: list[Any]
) -> bool:
    """Modify a value and return True.

    Return False if the value has a different type, or if a node, an element or sufficient rights
    are missing.
    """
    if not sim[node].running:
        return False
    try:
        value = target.open(sim[node])
        if do == "transfer":
            sender, recipient = sim._driver.member_of(node), sim._driver.member_of(values[1])
            is_name_conflict = sender == recipient and node != values[1]
            values = [values[0], recipient]
            if is_name_conflict or sim[node].members().get(recipient) != "alive":
                return False
    except CrdtError:
        return False
    if do in NEEDS_EXISTING_KEY and values[0] not in value:
        return False
    try:
        getattr(value, "set" if do == "assign" else do)(*values)
    except (InsufficientRights, OutOfRange, OverLimit):
        return False
    return True


def _if_running(handle: Handle, act: Callable[[Handle], object]) -> bool:
    if not handle.running:
        return False
    act(handle)
    return True
