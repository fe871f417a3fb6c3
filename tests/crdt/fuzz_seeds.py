"""The fuzzer's seed corpus, and a mutator that understands the msgpack structure."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import msgpack

from coterie.crdt import Delta, HybridClock, Store
from coterie.crdt.core.schema import TYPES
from tests.crdt.messages import message

SEEDS = 40
"""The number of random histories per type from which the corpus is built."""


def clock() -> HybridClock:
    """Return a frozen clock, so that crashes are reproducible."""
    return HybridClock(lambda: 1000)


def seeds() -> Iterator[bytes]:
    """Yield valid encodings of states, deltas and store messages."""
    for number in range(SEEDS):
        random = Random(number)
        for kind in TYPES.values():
            values = [kind(name, clock=clock()) for name in ("a", "b")]
            for _ in range(random.randrange(1, 8)):
                changed, other = random.sample(values, 2)
                change = CHANGES[kind.NAME](changed, random)
                yield change.to_bytes()
                if random.random() < 0.5:
                    other.merge(change)
            yield from (value.to_bytes() for value in values)
        yield from _messages(random)


def _messages(random: Random) -> Iterator[bytes]:
    store = Store("a", clock())
    for kind in TYPES.values():
        CHANGES[kind.NAME](store.open(kind.NAME, kind), random)
    keys = [*store.missing_updates(Store("b", clock()).context).keys.items()]
    for number in range(len(keys)):
        yield message(store, dict(keys[: number + 1]))


Changes = Callable[[Any, Random], Delta]


def _change_counter(value: Any, random: Random) -> Delta:
    amount = random.randrange(9)
    if random.random() < 0.5 or not hasattr(value, "decrement") or hasattr(value, "rights"):
        return value.increment(amount)  # type: ignore[no-any-return]
    return value.reset() if random.random() < 0.3 else value.decrement(amount)  # type: ignore[no-any-return]


def _change_set(value: Any, random: Random) -> Delta:
    element = random.choice([1, "x", b"y", (1, 2)])
    return value.add(element) if random.random() < 0.7 else value.discard(element)  # type: ignore[no-any-return]


def _change_map(value: Any, random: Random) -> Delta:
    key = random.choice(["k", "l", b"k"])
    if key in value and random.random() < 0.3:
        return value.delete(key)  # type: ignore[no-any-return]
    return value.put(key, random.choice([None, "v", [1, {"a": 2.5}]]))  # type: ignore[no-any-return]


def _change_nested(value: Any, random: Random) -> Delta:
    if len(value) and random.random() < 0.2:
        return value.delete(next(iter(value)))  # type: ignore[no-any-return]
    inner = value.map("m") if random.random() < 0.3 else value
    accessor, change = random.choice(list(NESTED_CHANGES.items()))
    return change(getattr(inner, accessor)(accessor), random)


def _change_flag(value: Any, random: Random) -> Delta:
    return value.enable() if random.random() < 0.7 else value.disable()  # type: ignore[no-any-return]


def _change_register(value: Any, random: Random) -> Delta:
    return value.set(random.choice([1, "x", [b"y"]]))  # type: ignore[no-any-return]


def _change_bounded(value: Any, random: Random) -> Delta:
    rights = value.rights
    if not rights or random.random() < 0.5:
        return value.increment(random.randrange(9))  # type: ignore[no-any-return]
    spend = random.randrange(rights + 1)
    return value.transfer(spend, "b") if random.random() < 0.5 else value.decrement(spend)  # type: ignore[no-any-return]


NESTED_CHANGES: dict[str, Changes] = {
    "counter": _change_counter,
    "flag": _change_flag,
    "register": _change_register,
    "mvregister": _change_register,
    "set": _change_set,
}
BY_KIND: dict[int, Changes] = {
    1: _change_counter,
    2: _change_counter,
    3: _change_bounded,
    4: _change_flag,
    5: _change_register,
    6: _change_register,
    7: _change_set,
    8: _change_map,
    9: _change_nested,
}
CHANGES: dict[str, Changes] = {kind.NAME: BY_KIND[number] for number, kind in TYPES.items()}


# Structure-aware mutation. Most byte-level mutations are invalid msgpack and reach no deeper code.


NUMBERS = [-1, 0, 1, 2, 127, 128, 2**31, 2**62, 2**63 - 1, 2**64 - 1]
PLAIN: list[Any] = [
    None,
    True,
    1.5,
    "",
    "a",
    b"",
    b"\x01k",
    b"\xff" * 129,
    [],
    {},
    msgpack.ExtType(0, b""),
]


def mutate_structure(data: bytes, random: Random) -> bytes:
    """Replace, repeat, delete or swap a few elements of the msgpack structure in `data`."""
    try:
        body = msgpack.unpackb(data[1:], strict_map_key=False)
    except Exception:  # noqa: BLE001  # Leave undecodable input unchanged.
        return data
    for _ in range(random.randrange(1, 4)):
        body = _mutate(body, random)
    packed: bytes = msgpack.packb(body)
    return data[:1] + packed


def _mutate(part: Any, random: Random) -> Any:
    if type(part) is list and part and random.random() < 0.9:
        index = random.randrange(len(part))
        kind = random.randrange(12)
        if kind == 0:
            return part[:index] + part[index + 1 :]
        if kind == 1:
            return part[:index] + [part[index]] * random.randrange(2, 5) + part[index + 1 :]
        if kind == 2:
            other = random.randrange(len(part))
            swapped = list(part)
            swapped[index], swapped[other] = part[other], part[index]
            return swapped
        return [*part[:index], _mutate(part[index], random), *part[index + 1 :]]
    if type(part) is int and random.random() < 0.8:
        return max(-(2**63), min(part + random.choice([-2, -1, 1, 2]), 2**64 - 1))
    if type(part) in (bytes, str) and random.random() < 0.6:
        index = random.randrange(len(part) + 1)
        return part[:index] + random.choice(
            [part[:3], part[index + 1 :], part[index : index + 1] * 2]
        )
    return random.choice([*NUMBERS, *PLAIN])
