"""Translates the steps of a plan into operations for the oracle."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from coterie.crdt import CrdtError
from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.invariants.data import ACCOUNT_PREFIX, LEDGER, is_syncing
from coterie.sim.invariants.histories import ABSENT, Effect
from coterie.sim.invariants.oracle import Cell, Change
from coterie.sim.plans.actions import SESSIONS, write_target
from coterie.sim.plans.plan import Step
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import ValuePath

SIGNS = {"increment": 1, "decrement": -1, "transfer": 0}
"""The sign with which each action adds its amount to a counter."""

UNKNOWN_TTL = -1


class Client:
    """Records a step's writes in the oracle. Create the client immediately before the step."""

    def __init__(self, sim: Simulation, step: Step) -> None:
        self._step = step
        self._host = host = sim._hosts[step.arguments["node"]]
        self._oracle, self._now = sim._driver.checkers.oracle, sim._driver.queue.now
        self._peer = host.process
        self._oracle.prepare(host)
        self._updates = self._peer.context().last(self._peer.store.replica)
        self._erases_map_key = (
            step.do == "erase"
            and "key" in step.arguments
            and self._peer.names().get(step.arguments["name"], "map") == "map"
        )
        self._before = {cell: self._read(cell) for cell in self._affected_cells()}

    def after_step(self) -> None:
        """Record the step. Called only if the step had an effect."""
        step, replica = self._step, self._peer.store.replica
        arguments = step.arguments
        if step.do == "expire":
            after = nanoseconds(arguments["seconds"], "") if "seconds" in arguments else None
            self._oracle.on_expire(self._host, arguments["name"], after, self._now)
            return
        updates = replica, self._updates + 1, self._peer.context().last(replica)
        if updates[1] > updates[2]:
            return  # The call created no updates.
        syncing = is_syncing(self._peer.store)
        self._oracle.record(self._host, [*self._changes()], updates, self._now, is_syncing=syncing)
        if (
            SIGNS.get(step.do, 1) < 1
            and (target := write_target(step.do, arguments)).kind == "bounded"
        ):
            self._oracle.on_rights_spent(self._host, target, arguments["amount"], self._now)

    def _affected_cells(self) -> Iterator[Cell]:
        """Yield the cells that the step may change, for actions that do not name each cell."""
        do, arguments, cells = self._step.do, self._step.arguments, self._oracle.histories
        if do == "undelete":
            yield from cells
        elif do == "clear":
            yield from (cell for cell in cells if cell.place == write_target(do, arguments))
        elif do == "delete" and (outer := write_target(do, arguments)).kind == "ormap":
            yield from (cell for cell in cells if outer.contains(cell.place, arguments["key"]))
        elif do in ("drop", "erase"):
            key, outer = arguments.get("key"), ValuePath("ormap", arguments["name"])
            for cell in cells:
                is_entry = cell.key == key and not cell.place.path
                if cell.place.name == outer.name and (
                    key is None or is_entry or outer.contains(cell.place, key)
                ):
                    yield cell

    def _changes(self) -> Iterator[Change]:
        do, arguments = self._step.do, self._step.arguments
        if do == "undelete":
            yield from self._undeleted()
        elif do == "visit":
            cell, ttl = Cell(ValuePath("map", SESSIONS), arguments["visitor"]), arguments["seconds"]
            yield Change(cell, Effect.WRITE, self._read(cell), nanoseconds(ttl, "seconds"))
        elif do == "move":
            amount, accounts = arguments["amount"], (arguments["source"], arguments["target"])
            for account, change in zip(accounts, (-amount, amount), strict=True):
                yield Change(
                    Cell(ValuePath("counter", ACCOUNT_PREFIX + account)), Effect.ADD, change
                )
            for key, noted in (("in", amount), ("out", -amount)):
                yield Change(Cell(ValuePath("map", LEDGER), key), Effect.WRITE, noted)
        elif self._erases_map_key:
            yield from _simple_changes("delete", ValuePath("map", arguments["name"]), arguments)
        elif do in ("clear", "drop", "erase") or arguments.get("type") == "ormap":
            yield from self._removed()
        else:
            yield from _simple_changes(do, write_target(do, arguments), arguments)

    def _removed(self) -> Iterator[Change]:
        for cell, before in self._before.items():
            if cell.place.kind in ("gcounter", "bounded"):
                self._oracle.histories[cell].exemption = "a counter without resets was dropped"
            # An absent map entry is skipped, because removal leaves its tombstone in place.
            elif cell.place.kind != "map" or before is not ABSENT:
                yield Change(cell, Effect.REMOVE)

    def _undeleted(self) -> Iterator[Change]:
        for cell, before in self._before.items():
            after, kind = self._read(cell), cell.place.kind
            if after is ABSENT or after == before:
                continue
            if kind in ("gcounter", "bounded"):
                self._oracle.histories[cell].exemption = "a counter without resets was dropped"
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


def _simple_changes(do: str, target: ValuePath, arguments: Any) -> Iterator[Change]:
    """Yield the changes of a step whose arguments name each cell."""
    match do:
        case "increment" | "decrement" | "transfer":
            yield Change(Cell(target), Effect.ADD, SIGNS[do] * arguments["amount"])
        case "reset" | "disable":
            yield Change(Cell(target), Effect.REMOVE)
        case "enable" | "assign":
            yield Change(Cell(target), Effect.WRITE, arguments.get("value", True))
        case "add":
            yield Change(Cell(target, arguments["element"]), Effect.WRITE, value=True)
        case "discard" | "remove":
            yield Change(Cell(target, arguments["element"]), Effect.REMOVE)
        case "put" | "delete":
            yield Change(
                Cell(target, arguments["key"]), Effect.WRITE, arguments.get("value", ABSENT)
            )
        case "update":
            for key, value in arguments["entries"].items():
                yield Change(Cell(target, key), Effect.WRITE, value)
