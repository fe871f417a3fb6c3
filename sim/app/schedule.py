"""The schedule of a `random_faults` block: which faults occur, when, and for how long.

A fault is one line of text, so that a failing schedule can be pasted into a test:

    partition n0 | n1 n2 at 3.2 for 14     The two sides are cut off. Any other node reaches both.
    partition n0 > n1 n2 at 3.2 for 14     n0 cannot send to n1 and n2, but receives from them.
    crash n1 at 8 for 2.5                  n1 is killed, and starts again 2.5 s later.
    crash n1 writing at 8 for 2.5          The same, directly after its next write.
    crash n1 synced at 8 for 2.5           The same, directly after its next `sync` has returned.
    restart n1 at 8 for 2.5                n1 leaves gracefully, and starts again.
    pause n1 at 8 for 2.5                  n1 is frozen.
    pause n1 or leader at 8 for 2.5        A node that leads an election is frozen, or else n1.
    loss n0 n2 0.3 at 8 for 2.5            30% of the datagrams from or to n0 and n2 are lost.
    lost_disk n1 at 8 for 2.5              n1 is killed, and starts again with an empty disk.
    clock n1 -60 at 8 for 2.5              The clock of n1 is a minute behind.

Times count from the start of the block. The suffix "in block 2" selects a later block of the test.
"""

import re
from collections.abc import Iterator, Sequence
from heapq import merge
from operator import attrgetter
from random import Random
from typing import NamedTuple

from coterie.sim.environment.random_streams import stream
from coterie.sim.errors import SimError

DEFAULT_KINDS = ("partition", "crash", "restart", "pause", "loss")
KINDS = (*DEFAULT_KINDS, "lost_disk", "clock")

SHORT_SECONDS = 0.2, 3.0
LONG_SECONDS = 6.0, 24.0
"""Half of the faults are long. An isolated member takes 15 s to declare the others failed."""

GAP_SECONDS = 1.0, 16.0
"""The time between two faults of one kind. Different kinds are independent, and so overlap."""

MAX_FIRST_FAULT_DELAY_SECONDS = 0.4
"""A block that lasts longer has a fault."""

CLOCK_ERRORS_SECONDS = 5, 60, 3600
LOSS_PROBABILITIES = 0.1, 0.3, 0.6

_NAMES = r"n\d+(?: n\d+)*"
_TARGETS = {
    "partition": rf"{_NAMES} [|>] {_NAMES}",
    "crash": r"n\d+(?: writing| synced)?",
    "pause": r"n\d+(?: or leader)?",
    "loss": rf"{_NAMES} [01](?:\.\d+)?",
    "clock": r"n\d+ [+-]\d+",
}
_FAULT = re.compile(r"(\w+) (.+) at (\d+(?:\.\d+)?) for (\d+(?:\.\d+)?)(?: in block (\d+))?")


class Fault(NamedTuple):
    """One fault. The module docstring lists the forms of `target`."""

    kind: str
    target: str
    at: float
    seconds: float
    block: int = 1

    def __str__(self) -> str:
        suffix = f" in block {self.block}" if self.block > 1 else ""
        return f"{self.kind} {self.target} at {self.at} for {self.seconds}{suffix}"

    @classmethod
    def parse(cls, text: object) -> Fault:
        """Return the fault that `text` describes. Raise `SimError` if it describes none."""
        if isinstance(text, str) and (match := _FAULT.fullmatch(" ".join(text.split()))):
            kind, target, at, seconds, block = match.groups()
            if kind in KINDS and re.fullmatch(_TARGETS.get(kind, r"n\d+"), target):
                return cls(kind, target, float(at), float(seconds), int(block or 1))
        raise SimError(f"invalid fault {text!r}; expected a line like 'crash n1 at 8 for 2.5'")


def check_kinds(kinds: Sequence[object]) -> list[str]:
    """Return the selected kinds, or the default kinds. Raise `SimError` for an unknown kind."""
    for kind in kinds:
        if kind not in KINDS:
            raise SimError(f"unknown kind of fault {kind!r}; expected one of {', '.join(KINDS)}")
    return [kind for kind in KINDS if kind in (kinds or DEFAULT_KINDS)]


def generate(
    seed: int, block: int, kinds: Sequence[str], names: Sequence[str], running: Sequence[str]
) -> Iterator[Fault]:
    """Yield faults in the order of their start, without end.

    The length of the block is unknown, so an extra fault opens the block unless the first fault is
    certain to occur early. Moving the first fault forward instead would miss the bugs that need
    a few healthy seconds before a long fault.
    """
    # A single node has no network.
    possible = [kind for kind in kinds if len(names) > 1 or kind not in ("partition", "loss")]
    series = [_series(stream(seed, "faults", block, kind), kind, names, block) for kind in possible]
    faults = merge(*series, key=attrgetter("at"))
    if (first := next(faults, None)) is None:
        return
    # A crash may wait for a write, and a node that is not running cannot be stopped.
    is_certain = first.kind != "crash" and len(running) == len(names)
    if first.at > MAX_FIRST_FAULT_DELAY_SECONDS or not is_certain:
        yield _opening_fault(stream(seed, "opening fault", block), first, running or names)
    yield first
    yield from faults


def _opening_fault(random: Random, first: Fault, running: Sequence[str]) -> Fault:
    """Return an early fault of the same kind as `first`, which lasts at most halfway to `first`."""
    at = random.uniform(0.1, min(first.at, MAX_FIRST_FAULT_DELAY_SECONDS))
    seconds = random.uniform(0.25, 0.5) * (first.at - at)
    stops_node = first.kind in ("crash", "restart", "pause", "lost_disk")
    target = random.choice(running) if stops_node else first.target
    return first._replace(target=target, at=round(at, 2), seconds=round(seconds, 2))


def _series(random: Random, kind: str, names: Sequence[str], block: int) -> Iterator[Fault]:
    at = 0.1 + random.uniform(*GAP_SECONDS) * random.random()
    while True:
        is_long = random.random() < 0.5
        seconds = random.uniform(*LONG_SECONDS if is_long else SHORT_SECONDS)
        yield Fault(kind, _target(random, kind, names), round(at, 2), round(seconds, 1), block)
        at += seconds + random.uniform(*GAP_SECONDS)


def _target(random: Random, kind: str, names: Sequence[str]) -> str:
    order = random.sample(names, len(names))

    def listed(chosen: Sequence[str]) -> str:
        return " ".join(name for name in names if name in chosen)

    match kind:
        case "partition":
            shape = random.choice(["complete"] * 3 + ["one-way", "partial"])
            if shape == "partial" and len(order) > 2:
                order.pop()
            size = random.randrange(1, len(order))
            separator = ">" if shape == "one-way" else "|"
            return f"{listed(order[:size])} {separator} {listed(order[size:])}"
        case "crash":
            # A write is saved and sent within milliseconds, so a random time would never hit it.
            return order[0] + random.choices([" writing", " synced", ""], weights=[5, 3, 2])[0]
        case "pause" if random.random() < 0.7:
            return f"{order[0]} or leader"
        case "loss":
            return (
                f"{listed(random.choice([order, order[:1]]))} {random.choice(LOSS_PROBABILITIES)}"
            )
        case "clock":
            return f"{order[0]} {random.choice('+-')}{random.choice(CLOCK_ERRORS_SECONDS)}"
    return order[0]
