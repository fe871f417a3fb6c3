"""Translates the steps of a plan into operations for the oracle.

The oracle computes what each member may read from the history of each `Cell`: a counter, register,
flag, set element or map key. Most steps name the cell that they change, but these do not:

* `move` transfers an amount between two counters, and records the transfer in a ledger map.
* `trade` changes and drops several counters, and may change one of them repeatedly.
* `visit` puts a session with a TTL.
* `clear`, `drop`, `erase` and a `delete` in a nested map remove many cells.
* `done` removes the job that the worker has taken, unless the job was put again.
* `fail` may move that job to the failed jobs, and `retry` moves a failed job back.
* `undelete` rewrites deleted entries from a backup, which shows only in the values after the step.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from coterie.crdt import CrdtError
from coterie.gossip.work.failure_records import FAILED_SUFFIX
from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.invariants.batches import ACCOUNT_PREFIX, LEDGER
from coterie.sim.invariants.histories import ABSENT, Effect
from coterie.sim.invariants.oracle import UNKNOWN_TTL, UNRESETTABLE_TYPES, Cell, Change
from coterie.sim.invariants.peer_state import is_syncing
from coterie.sim.plans.actions import SESSIONS, write_target
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import ValuePath

COUNTER_SIGNS = {"increment": 1, "decrement": -1, "transfer": 0}
"""The sign with which each action adds its amount to a counter."""


class Client:
    """Records a step's writes in the oracle. Create the client immediately before the step."""

    def __init__(self, sim: Simulation, step: Step) -> None:
        self._step = step
        self._host = sim._hosts[step.arguments["node"]]
        self._oracle = sim._driver.checkers.oracle
        self._now = sim._driver.queue.now
        self._peer = self._host.process
        self._oracle.prepare(self._host)
        self._last_counter = self._peer.context().last(self._peer.store.replica)
        # Erasing one key of a map writes a tombstone, as a delete does.
        self._erases_map_key = (
            step.do == "erase"
            and "key" in step.arguments
            and self._peer.names().get(step.arguments["name"], "map") == "map"
        )
        self._names_before = set(self._peer.names()) if step.do == "trade" else set()
        self._values_before = {cell: self._read(cell) for cell in self._affected_cells()}

    def after_step(self) -> None:
        """Record the step. Called only if the step had an effect."""
        action_name = self._step.do
        arguments = self._step.arguments
        if action_name == "expire":
            ttl = nanoseconds(arguments["seconds"], "") if "seconds" in arguments else None
            self._oracle.on_expire(self._host, arguments["name"], ttl, self._now)
            return
        replica = self._peer.store.replica
        last_counter = self._peer.context().last(replica)
        if last_counter <= self._last_counter:
            return  # The call created no updates.
        updates = replica, self._last_counter + 1, last_counter
        syncing = is_syncing(self._peer.store)
        self._oracle.record(
            self._host, list(self._changes()), updates, self._now, is_syncing=syncing
        )
        if action_name in ("decrement", "transfer"):
            target = write_target(action_name, arguments)
            if target.kind == "bounded":
                self._oracle.on_rights_spent(self._host, target, arguments["amount"], self._now)
        elif action_name == "trade":
            for verb, name, *amount in arguments["changes"]:
                if verb == "decrement":
                    target = ValuePath("bounded", name)
                    self._oracle.on_rights_spent(self._host, target, amount[0], self._now)

    def _affected_cells(self) -> Iterator[Cell]:
        """Yield the cells that the step may change, for actions that do not name each cell."""
        action_name = self._step.do
        arguments = self._step.arguments
        cells = self._oracle.histories
        if action_name == "undelete":
            yield from cells
        elif action_name in ("done", "fail", "postpone"):
            yield from (cell for cell in cells if cell.place == ValuePath("map", arguments["name"]))
        elif action_name == "clear":
            target = write_target(action_name, arguments)
            yield from (cell for cell in cells if cell.place == target)
        elif (
            action_name == "delete"
            and (outer := write_target(action_name, arguments)).kind == "ormap"
        ):
            yield from (cell for cell in cells if outer.contains(cell.place, arguments["key"]))
        elif action_name in ("drop", "erase"):
            key = arguments.get("key")
            outer = ValuePath("ormap", arguments["name"])
            for cell in cells:
                is_entry = cell.key == key and not cell.place.path
                is_selected = key is None or is_entry or outer.contains(cell.place, key)
                if cell.place.name == outer.name and is_selected:
                    yield cell

    def _changes(self) -> Iterator[Change]:
        action_name = self._step.do
        arguments = self._step.arguments
        if action_name == "undelete":
            yield from self._undeletions()
        elif action_name == "trade":
            yield from self._trades()
        elif action_name in ("done", "fail", "postpone", "retry"):
            yield from self._job_changes()
        elif action_name == "visit":
            cell = Cell(ValuePath("map", SESSIONS), arguments["visitor"])
            ttl = nanoseconds(arguments["seconds"], "seconds")
            yield Change(cell, Effect.WRITE, self._read(cell), ttl)
        elif action_name == "move":
            amount = arguments["amount"]
            for account, delta in ((arguments["source"], -amount), (arguments["target"], amount)):
                yield Change(
                    Cell(ValuePath("counter", ACCOUNT_PREFIX + account)), Effect.ADD, delta
                )
            for key, entry in (("in", amount), ("out", -amount)):
                yield Change(Cell(ValuePath("map", LEDGER), key), Effect.WRITE, entry)
        elif self._erases_map_key:
            yield from _simple_changes("delete", ValuePath("map", arguments["name"]), arguments)
        elif action_name in ("clear", "drop", "erase") or arguments.get("type") == "ormap":
            yield from self._removals()
        else:
            yield from _simple_changes(action_name, write_target(action_name, arguments), arguments)

    def _job_changes(self) -> Iterator[Change]:
        name = self._step.arguments["name"]
        failed = ValuePath("map", name + FAILED_SUFFIX)
        if self._step.do == "retry":
            job = Cell(ValuePath("map", name), self._step.arguments["key"])
            yield Change(job, Effect.WRITE, self._read(job))
            yield Change(Cell(failed, job.key), Effect.WRITE, ABSENT)
            return
        yield from (change for change in self._removals() if self._read(change.cell) is ABSENT)
        for key, value in self._host.workers[name].set_aside.items():
            yield Change(Cell(failed, key), Effect.WRITE, value)

    def _trades(self) -> Iterator[Change]:
        in_use = self._names_before
        for verb, name, *amount in self._step.arguments["changes"]:
            stock = Cell(ValuePath("bounded", name))
            if verb == "count":
                yield Change(Cell(ValuePath("counter", name)), Effect.ADD, amount[0])
            elif verb != "drop":
                in_use.add(name)
                yield Change(stock, Effect.ADD, COUNTER_SIGNS[verb] * amount[0])
            elif name in in_use:
                in_use.remove(name)
                yield Change(stock, Effect.REMOVE)

    def _removals(self) -> Iterator[Change]:
        for cell, before in self._values_before.items():
            if cell.place.kind in UNRESETTABLE_TYPES and self._step.do != "drop":
                self._oracle.on_counter_rewritten(cell)
            # An absent map entry is skipped, because removal leaves its tombstone in place.
            elif cell.place.kind != "map" or before is not ABSENT:
                yield Change(cell, Effect.REMOVE)

    def _undeletions(self) -> Iterator[Change]:
        for cell, before in self._values_before.items():
            after = self._read(cell)
            kind = cell.place.kind
            if after is ABSENT or after == before:
                continue
            if kind in UNRESETTABLE_TYPES:
                self._oracle.on_counter_rewritten(cell)
            elif kind == "counter":
                yield Change(cell, Effect.ADD, after)
            else:
                ttl = UNKNOWN_TTL if cell.place.name == SESSIONS else None
                yield Change(cell, Effect.WRITE, after[0] if kind == "mvregister" else after, ttl)

    def _read(self, cell: Cell) -> Any:
        with suppress(CrdtError):  # The value may exist with a different type.
            value = cell.place.open(self._peer)
            if cell.key is None:
                return value.value
            return cell.key in value if cell.place.kind == "set" else value.get(cell.key, ABSENT)
        return ABSENT


def _simple_changes(action_name: str, target: ValuePath, arguments: Any) -> Iterator[Change]:
    """Yield the changes of a step whose arguments name each cell."""
    match action_name:
        case "increment" | "decrement" | "transfer":
            yield Change(Cell(target), Effect.ADD, COUNTER_SIGNS[action_name] * arguments["amount"])
        case "reset" | "disable":
            yield Change(Cell(target), Effect.REMOVE)
        case "enable" | "assign":
            yield Change(Cell(target), Effect.WRITE, arguments.get("value", True))
        case "add":
            yield Change(Cell(target, arguments["element"]), Effect.WRITE, value=True)
        case "discard" | "remove":
            yield Change(Cell(target, arguments["element"]), Effect.REMOVE)
        case "put" | "delete":
            value = arguments.get("value", ABSENT)
            yield Change(Cell(target, arguments["key"]), Effect.WRITE, value)
        case "update":
            for key, value in arguments["entries"].items():
                yield Change(Cell(target, key), Effect.WRITE, value)
