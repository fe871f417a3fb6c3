"""Extreme values, and the ways to put one of them into the otherwise valid arguments of a call."""

import enum
from collections import OrderedDict
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from functools import reduce
from math import inf, nan
from random import Random

import pytest


class Text(str):
    __slots__ = ()


class Number(int):
    pass


class Real(float):
    pass


class Binary(bytes):
    pass


class Level(enum.IntEnum):
    HIGH = 2


class Role(enum.StrEnum):
    WEB = "web"


def nested(depth, wrap):
    return reduce(lambda inner, _: wrap(inner), range(depth), 0)


def circular():
    items = []
    items.append(items)
    return items


SOURCES = """
    None; True; False; 0; -1; 2**31; 2**32; 10**12; 2**53 + 1; 2**62; 2**63 - 1; 2**63; 2**64 - 1
    2**64; -(2**62); 1 - 2**63; -(2**63); -(2**63) - 1; 10**20; 10**400; -(10**400); 10**5000
    inf; -inf; nan; -0.0; 5e-324; 1e-9; 0.5; 1e9; 3e8; 1e10; 1e18; 1e299; 1.7e308; -1.7e308
    timedelta.max; timedelta.min; timedelta.resolution; timedelta(0); timedelta(days=3650)
    Decimal("1.5"); Decimal("NaN"); Fraction(1, 3); 1j
    ""; " "; "\\0"; "a\\0b"; "\\ud800"; "a\\udcff"; "\\U0010ffff"; "a\\nb"; "%s{0}"
    "x" * 64; "é" * 127; "x" * 255; "x" * 1000; "x" * 4090; "é" * 4000; "x" * 65_000; "x" * 70_000
    "9" * 400; "9" * 5000; "inf"; "nan"; "1e308"; "²"; "coterie.limiters"
    b""; b"\\0"; b"\\xff"; b"\\xff" * 4090; b"x" * 70_000; bytearray(b"x"); memoryview(b"x")
    Text("text"); Text("\\ud800"); Number(3); Number(2**70); Real(1.5); Binary(b"x")
    Level.HIGH; Role.WEB
    []; (); {}; {1}; frozenset("a"); ["a"]; ("a", 1); {"a": "b"}; OrderedDict(a="b"); {1: 2}
    [2**64]; [nan]; {"a": ["\\ud800"]}; {b"a": 1, "a": 2}; ["a"] * 2000; iter(["a", None]); range(3)
    nested(63, lambda x: [x]); nested(64, lambda x: [x]); nested(64, lambda x: {"a": x})
    nested(64, lambda x: (x,)); nested(65, lambda x: [x]); nested(3000, lambda x: [x]); circular()
    object(); int
"""

EXTREMES = [each.strip() for line in SOURCES.strip().splitlines() for each in line.split(";")]
"""Each value is an expression, so that a failure can show it and each call gets a new object."""

NAMESPACE = {
    **{each.__name__: each for each in (timedelta, Decimal, Fraction, OrderedDict)},
    **{each.__name__: each for each in (Text, Number, Real, Binary, Level, Role, nested, circular)},
    "inf": inf,
    "nan": nan,
}

KEY = "<key>"
"""The last step of a position that selects the first key of a dictionary, instead of a value."""


def sample_sizes(quick, long):
    """Pass `count`, the number of changes to try for each call. None means all single changes."""
    marks = [pytest.mark.long, pytest.mark.timeout(1800)]
    return pytest.mark.parametrize("count", [quick, pytest.param(long, marks=marks)])


def positions(value):
    """Yield the path to each part of `value`, at any depth."""
    if type(value) in (dict, list):
        for step in value if type(value) is dict else range(len(value)):
            # A flag is only tested for its truth.
            if type(value[step]) is not bool:
                yield (step,)
            yield from ((step, *rest) for rest in positions(value[step]))
            if type(value[step]) is dict and value[step]:
                yield step, KEY


def substitute(value, changes):
    """Return a copy of `value` in which each position in `changes` holds its extreme value."""
    if () in changes:
        return eval(changes[()], NAMESPACE)
    if type(value) not in (dict, list):
        return value
    copy = value.copy()
    for step in value if type(value) is dict else range(len(value)):
        inner = {path[1:]: source for path, source in changes.items() if path[0] == step}
        copy[step] = substitute(value[step], inner)
    if (KEY,) in changes:
        key = eval(changes[KEY,], NAMESPACE)
        if type(key).__hash__ is not None:
            copy[key] = copy.pop(next(iter(copy)))
    return copy


def generate_changes(arguments, seed, count=None):
    """Return `count` random changes of `arguments`, or each single change and some pairs."""
    random, paths = Random(seed), list(positions(arguments))
    singles = [{path: source} for path in paths for source in EXTREMES]
    pairs = [random.choice(singles) | random.choice(singles) for _ in singles[::20]]
    changes = singles + pairs
    return random.sample(changes, min(len(changes), count or len(changes)))


def spoil(value, depth=3):
    """Change the mutable parts of `value`, as a caller may do after a call has returned."""
    if depth and isinstance(value, dict | list | tuple):
        for part in list(value.values() if isinstance(value, dict) else value)[:10]:
            spoil(part, depth - 1)
    if isinstance(value, dict):
        value[object()] = object()
    elif isinstance(value, list):
        value.append(object())
    elif isinstance(value, set):
        value.add(object())
    elif isinstance(value, bytearray):
        value.clear()
