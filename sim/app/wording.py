"""Describes writes and values in one line each."""

import reprlib
from typing import Any, NamedTuple

from coterie.crdt.core.values import DELETED
from coterie.sim.app.writes import COUNTERS, NO_KEY, AppWrite, Place
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.value_paths import values_equal

_short = reprlib.Repr()
_short.maxstring = 40
_short.maxother = 40
_short.maxlong = 40
_short.maxlevel = 2


class Shortened(NamedTuple):
    """Stands for a value that is too large to keep."""

    text: str
    digest: bytes


def describe(write: AppWrite, *, with_mark: bool = True) -> str:
    """Return what `write` did, and what became of it if `with_mark` is true."""
    winner = write.lost_to
    text = _action(write, write.rival and write.rival.value)
    remarks = {
        f"ttl {write.ttl:.10g} s": write.ttl,
        "the name has expired": write.is_expiry,
        "in a batch": write.batch,
        "applied, although the call did not succeed": write.is_unconfirmed,
    }
    text += "".join(f" ({remark})" for remark, applies in remarks.items() if applies)
    if not with_mark:
        return text
    if winner is not None:
        if winner.value is DELETED:
            rival = "reset" if winner.place.kind == "counter" else "delete"
        elif write.place.kind == "ormap":
            rival = f"update of {_name(winner.place)}"
        elif write.place.kind in ("set", "flag"):
            rival = "add" if write.place.kind == "set" else "enable"
        else:
            rival = f"write of {abbreviate(winner.value, write.value)}"
        mark = "REPEATS" if write.value is winner.value is DELETED else "LOST to"
        at = f"{winner.at / SECOND:.3f} s"
        return f"{text}  <- {mark} the concurrent {rival} by {winner.node} at {at}"
    if write.destroyed_by:
        return f"{text}  <- DESTROYED by {write.destroyed_by}; no other copy survived"
    if (earlier := write.overwrites) is not None:
        value = abbreviate(earlier.value, write.value)
        writer = f"an earlier process of {earlier.node} at {earlier.at / SECOND:.3f} s"
        return f"{text}  <- OVERWRITES the unread write of {value} by {writer}"
    if write.races_with is not None:
        return f"{text}  <- RACES: {describe_race(write.races_with)}"
    return text


def describe_race(missed: AppWrite) -> str:
    """Return what the check before a change of a counter has `missed`."""
    change = "decrement" if missed.amount < 0 else "increment"
    return (
        f"its check missed the concurrent {change} by {missed.node} at {missed.at / SECOND:.3f} s"
    )


def _action(write: AppWrite, rival: Any) -> str:
    place = write.place
    is_deleted = write.value is DELETED
    if place.kind in COUNTERS and is_deleted:
        return f"{label(place)}.reset() (removes {-write.amount})"
    if place.kind in COUNTERS:
        sign = "-" if write.amount < 0 else "+"
        return f"{label(place)} {sign}= {abs(write.amount)} (now reads {write.value})"
    if place.kind == "set":
        return f"{_name(place)}.{'remove' if is_deleted else 'add'}({_element(place)})"
    if place.kind == "flag":
        return f"{label(place)} = {not is_deleted}"
    if is_deleted:
        return f"deletes {label(place)}"
    return f"{label(place)} = {abbreviate(write.value, rival)}"


def abbreviate(value: Any, other: Any = None) -> str:
    """Return a short form of `value` that shows how it differs from `other`."""
    if isinstance(value, Shortened):
        return value.text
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


def label(place: Place) -> str:
    """Return `place` as a Python expression."""
    if place.kind == "set":
        return f"{_element(place)} in {_name(place)}"
    return _name(place) + ("" if place.key is NO_KEY else f"[{_short.repr(place.key)}]")
