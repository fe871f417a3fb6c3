"""Explains a failed run in about one screen: its faults, the writes that matter, and the result.

A run has thousands of writes, so the explanation has to choose. It prefers the writes that were
lost or destroyed, and among those the writes to names that the failure mentions. Then come the
writes around each fault.
"""

from __future__ import annotations

import re
import reprlib
from ast import literal_eval
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice, zip_longest
from traceback import extract_tb
from typing import Any, NamedTuple

from coterie.crdt.core.values import DELETED
from coterie.node.errors import leaf_exceptions
from coterie.sim.analysis.labels import Category, Labeler, describe_cut
from coterie.sim.app.history import History
from coterie.sim.app.writes import COUNTERS, NO_KEY, AppWrite, Place
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.trace import Kind, Record
from coterie.sim.value_paths import values_equal

MAX_FAULT_LINES = 12
MAX_NOTE_LINES = 6
MAX_WRITE_LINES = 14
MAX_MARKED_WRITES = 4
MAX_VALUE_LINES = 4

HEADING = "What happened in the simulated cluster"

_short = reprlib.Repr()
_short.maxstring = _short.maxother = _short.maxlong = 40
_short.maxlevel = 2


class Line(NamedTuple):
    """One line of the timeline. Lines sort by their position in the trace."""

    position: int
    order: int
    """Orders the lines at one position. Writes precede the trace event at their position."""
    at: int
    text: str


def explain(history: History, nodes: int, faults: Faults, error: BaseException) -> str:
    """Return the explanation of a run that has failed with `error`."""
    history.mark_lost_writes()
    mentioned = _mentioned_words(error)
    fault_lines = [*_fault_lines(history, nodes, faults)]
    shown_faults = fault_lines[-MAX_FAULT_LINES:]
    writes = choose_writes(history, [line.position for line in shown_faults], mentioned)
    order = {id(write): index for index, write in enumerate(history.writes)}
    lines = [
        *shown_faults,
        *(
            Line(n.position, -1, n.at, f"{n.node} {n.text}")
            for n in history.notes[-MAX_NOTE_LINES:]
        ),
        *(Line(w.position, order[id(w)], w.at, f"{w.node} {describe(w)}") for w in writes),
    ]
    text = [f"{HEADING}:", *(f"{line.at / SECOND:9.3f} s  {line.text}" for line in sorted(lines))]
    text.append(f"{(history.ended_at or 0) / SECOND:9.3f} s  the run ends")
    text += _omissions(history, writes, len(fault_lines) - len(shown_faults))
    return "\n".join([*text, *_final_values(history, writes, mentioned)])


def remove_explanations(error: BaseException) -> None:
    """Remove the notes that `explain` has produced from `error`."""
    if notes := getattr(error, "__notes__", None):
        notes[:] = [note for note in notes if not str(note).startswith(HEADING)]


def _mentioned_words(error: BaseException) -> set[str]:
    """Return the words in the message of `error` and in the line of code that raised it."""
    words: set[str] = set()
    for leaf in leaf_exceptions(error):
        lines = [frame.line or "" for frame in extract_tb(leaf.__traceback__)[-1:]]
        words.update(re.findall(r"\w+", " ".join([*map(str, leaf.args), *lines])))
    return words


def _relevance(place: Place, mentioned: set[str]) -> int:
    """Return how many of the name and the key of `place` are mentioned."""
    parts = [*place.names, *([] if place.key is NO_KEY else [place.key])]
    return sum(mentioned.issuperset(re.findall(r"\w+", str(part)) or [""]) for part in parts)


# Faults.


def _fault_lines(history: History, nodes: int, faults: Faults) -> Iterator[Line]:
    """Yield the faults and their ends. Links that change together share a line."""
    labeler, cuts = Labeler(nodes, faults), dict[str, str]()
    rows = []
    for position, record in history.events:
        category, text = labeler.label(record, [])
        is_restart = record.kind is Kind.START and record.at > history.events[0][1].at
        if record.kind is Kind.CUT:
            cuts[literal_eval(record.payload.decode())[0]] = text = describe_cut(record, nodes)
        elif record.kind is Kind.MEND:
            text = f"healed: {cuts[record.payload.decode()]}"
        if (
            category in (Category.FAULTS, Category.REPAIRS)
            or record.kind is Kind.LEAVE
            or is_restart
        ):
            rows.append((position, record, text))
    for (at, text), group in groupby(rows, lambda row: (row[1].at, row[2])):
        positions, records, _ = zip(*group, strict=True)
        yield Line(positions[0], len(history.writes), at, f"* {_subject(records, nodes)}{text}")


def _subject(records: tuple[Record, ...], nodes: int) -> str:
    """Return the nodes or links that `records` are about, followed by a space."""
    if records[0].kind is not Kind.LINK:
        return "".join(f"n{record.node} " for record in records if record.node >= 0)
    if len(records) == 1:
        return f"n{records[0].node} → n{records[0].peer} "
    if len(records) == nodes * (nodes - 1):
        return "every "
    common = [n for n in range(nodes) if all(n in (r.node, r.peer) for r in records)]
    if common and len(records) == 2 * (nodes - 1):
        return f"from and to n{common[0]}, every "
    return f"{len(records)} links: each "


# Writes.


def choose_writes(history: History, faults: list[int], mentioned: set[str]) -> list[AppWrite]:
    """Return the writes to show. `faults` has the positions at which a fault began or ended."""
    writes = history.writes
    marked = [write for write in writes if write.is_marked]
    marked.sort(key=lambda write: -_relevance(write.place, mentioned))
    relevant = [write for write in writes if _relevance(write.place, mentioned)]
    # Many applications also have harmless conflicts, as on a timestamp that every node updates.
    is_explained = bool(marked) and (not relevant or _relevance(marked[0].place, mentioned) > 0)
    candidates = chain(
        *(_conflict(write, writes) for write in marked[: MAX_MARKED_WRITES if is_explained else 1]),
        # A mistake that loses no write, such as an oversold counter, shows in the latest writes.
        () if is_explained and relevant else (relevant or writes)[-3:],
        islice(_around(relevant or writes, faults), 4 if is_explained and relevant else None),
    )
    return [*islice(dict.fromkeys(candidates), MAX_WRITE_LINES)]


def _conflict(write: AppWrite, writes: list[AppWrite]) -> list[AppWrite]:
    """Return `write`, its winner, and the last write to their place that both had seen."""
    if (winner := write.lost_to) is None:
        return [write]
    earlier = (w for w in writes if w.place == write.place and w is not write and w is not winner)
    return [write, winner, *[w for w in earlier if write.has_seen(w) and winner.has_seen(w)][-1:]]


def _around(writes: list[AppWrite], faults: list[int]) -> Iterator[AppWrite]:
    """Yield each node's writes before and after each of `faults`, the nearest first."""
    series: list[Iterable[AppWrite]] = []
    for node in dict.fromkeys(write.node for write in writes):
        own = [write for write in writes if write.node == node]
        for position in reversed(faults):
            index = bisect_left(own, position + 1, key=lambda write: write.position)
            series += [reversed(own[max(0, index - 3) : index]), own[index : index + 3]]
    by_distance = [filter(None, each) for each in zip_longest(*series)]
    return chain.from_iterable(by_distance)


def describe(write: AppWrite) -> str:
    """Return what `write` did, and what became of it."""
    winner = write.lost_to
    text = _action(write, winner and winner.value)
    text += f" (ttl {write.ttl:g} s)" if write.ttl else " (the name has expired)" * write.is_expiry
    if winner is not None:
        if winner.value is DELETED:
            rival = "delete"
        elif write.place.kind in ("set", "flag"):
            rival = "add" if write.place.kind == "set" else "enable"
        else:
            rival = f"write of {_abbreviate(winner.value, write.value)}"
        mark = "REPEATS" if write.value is winner.value is DELETED else "LOST to"
        at = f"{winner.at / SECOND:.3f} s"
        return f"{text}  <- {mark} the concurrent {rival} by {winner.node} at {at}"
    if write.destroyed_by:
        return f"{text}  <- DESTROYED by {write.destroyed_by}; no other copy survived"
    return text


def _action(write: AppWrite, rival: Any) -> str:
    place, is_deleted = write.place, write.value is DELETED
    if place.kind in COUNTERS:
        amount, total = write.value
        return f"{_label(place)} {'-' if amount < 0 else '+'}= {abs(amount)} (now reads {total})"
    if place.kind == "set":
        return f"{_name(place)}.{'remove' if is_deleted else 'add'}({_element(place)})"
    if place.kind == "flag":
        return f"{_label(place)} = {not is_deleted}"
    if is_deleted:
        return f"deletes {_label(place)}"
    return f"{_label(place)} = {_abbreviate(write.value, rival)}"


def _abbreviate(value: Any, other: Any) -> str:
    """Return a short form of `value` that shows how it differs from `other`."""
    if isinstance(value, dict) and isinstance(other, dict) and len(value) > _short.maxdict:
        different = {k: v for k, v in value.items() if not values_equal(v, other.get(k, NO_KEY))}
        if different:
            return f"{{..., {_short.repr(different)[1:]}"
    if isinstance(value, list) and len(value) > _short.maxlist:
        # A list usually grows at its end.
        return f"[..., {_short.repr(value[-3:])[1:]}"
    return _short.repr(value)


def _name(place: Place) -> str:
    first, *nested = place.names
    is_plain = isinstance(first, str) and first.isidentifier()
    return f"{first if is_plain else _short.repr(first)!s}" + "".join(
        f"[{_short.repr(name)}]" for name in nested
    )


def _element(place: Place) -> str:
    text: str = place.key
    return text if len(text) <= _short.maxstring else f"{text[: _short.maxstring]}..."


def _label(place: Place) -> str:
    if place.kind == "set":
        return f"{_element(place)} in {_name(place)}"
    return _name(place) + ("" if place.key is NO_KEY else f"[{_short.repr(place.key)}]")


def _omissions(history: History, shown: list[AppWrite], fault_count: int) -> list[str]:
    hidden = [write for write in history.writes if write not in shown]
    counts = {
        "earlier fault events": fault_count,
        "earlier changes of leadership": max(0, len(history.notes) - MAX_NOTE_LINES),
        "other writes": len(hidden),
        "of them lost to a concurrent write": sum(write.lost_to is not None for write in hidden),
        "of them destroyed": sum(bool(write.destroyed_by) for write in hidden),
    }
    parts = [f"{count} {subject}" for subject, count in counts.items() if count]
    return [f"Not shown: {', '.join(parts)}."] if parts else []


# The result.


def _final_values(history: History, shown: list[AppWrite], mentioned: set[str]) -> list[str]:
    """Return the values on which the running nodes differ, or else the values that were shown."""
    if not history.values:
        return ["No node was running at the end."]
    first, *others = history.values.values()
    places = [p for p, v in first.items() if not all(values_equal(v, each[p]) for each in others)]
    count, names = len(places), " ".join(history.values)
    heading = f"The running nodes differ on {count} value{'s' * (count > 1)}:"
    if not places:
        heading = f"The running nodes ({names}) differ on no value."
        important = [write for write in shown if write.is_marked] or shown
        places = [*dict.fromkeys(write.place for write in important if write.place in first)]
    places.sort(key=lambda place: -_relevance(place, mentioned))
    lines = [heading]
    for place in places[:MAX_VALUE_LINES]:
        groups: dict[str, tuple[Any, list[str]]] = {}
        for name, values in history.values.items():
            groups.setdefault(repr(values[place]), (values[place], []))[1].append(name)
        distinct = [*groups.values()]
        readings = (
            f"{_value(place, value, distinct[index - 1][0])} on {' '.join(nodes)}"
            for index, (value, nodes) in enumerate(distinct)
        )
        lines.append(f"  {_label(place)}: {'; '.join(readings)}")
        if place.kind in COUNTERS:
            lines += _remainders(history, place)[-2:]
    return lines


def _remainders(history: History, place: Place) -> list[str]:
    """Return what crashed processes have left in a counter that goes up and down."""
    writes = [w for w in history.writes if w.place == place and not w.destroyed_by]
    lines = []
    for replica, (node, at) in history.crashes.items():
        total = sum(write.value[0] for write in writes if write.dot[0] == replica)
        if total > 0 and any(write.value[0] < 0 for write in writes):
            lines.append(
                f"    {node} had added {total} more than it had subtracted when it crashed"
                f" at {at / SECOND:.3f} s"
            )
    return lines


def _value(place: Place, value: Any, other: Any) -> str:
    if place.kind in ("set", "flag"):
        return str(value is not DELETED)
    return "missing" if value is DELETED else _abbreviate(value, other)
