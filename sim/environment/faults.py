"""Every fault of a network: a field of `Faults` each, with all that is known of it.

The row of a fault (`fault(…)`) holds its unit, its words in the help, and what a sweep counts when
it happened. The checks, the options of `coterie sim run` and the marks of a sweep are made of these
rows. What a fault does to a datagram is in `link.py`; random plans draw it through a class in
`sim/search/fault_classes.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

from coterie.sim.environment.event_queue import finite, nanoseconds
from coterie.sim.errors import SimError

PROBABILITY, SECONDS = "P", "S"
"""The units with a check of their own; with any other, a fault is a number from 0."""


class Row(NamedTuple):
    """What is known of a fault beside its name and its default."""

    words: str
    """What happens to a datagram ("it"), or what is measured, as the help says it."""
    unit: str
    mark: str
    """What `Network.befell` counts when it happened, if a sweep has to have met that."""


def fault(words: str, *, unit: str = PROBABILITY, default: float = 0.0, mark: str = "") -> float:
    """A field of `Faults`: its row, as in `Row`."""
    made: float = field(default=default, metadata={"row": Row(words, unit, mark)})
    return made


def rows(faults: type[Any]) -> dict[str, Row]:
    """The row of each fault, in order; `TypeError` for a field without one."""
    for each in fields(faults):
        if "row" not in each.metadata:
            raise TypeError(
                f"{faults.__name__}.{each.name} has no row: declare it as "
                f'`{each.name}: float = fault("what happens to a datagram")`, see {__name__}.Row'
            )
    return {each.name: each.metadata["row"] for each in fields(faults)}


def probability(value: object, what: str) -> float:
    """`value`, if it is a probability; `SimError` otherwise."""
    words = f"{what} is a probability in 0..1"
    number = finite(value, words)
    if not 0 <= number <= 1:
        raise SimError(f"{words}, not {value!r}")
    return number


def amount(value: object, what: str) -> float:
    """`value`, if it is a number from 0; `SimError` otherwise."""
    words = f"{what} is a number from 0"
    number = finite(value, words)
    if number < 0:
        raise SimError(f"{words}, not {value!r}")
    return number


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """How bad the network is, everywhere or in one direction between two hosts.

    A fault without another unit is a probability per datagram, each on its own; 0 is off. A
    datagram meets its faults in the order of `sim/environment/link.py`.

    The order of the fields goes into the hash of a run (`Kind.LINK`), so a new one goes to the end.
    """

    loss: float = fault("it never arrives", mark="lost")
    duplicate: float = fault("it arrives twice", mark="duplicated")
    """The second copy comes a little later."""
    reorder: float = fault("it is held back, so that later ones overtake it", mark="held back")
    corrupt: float = fault(
        "it arrives cut short, or with one to eight bits flipped", mark="corrupted"
    )
    """`truncate` or `flip`, evenly."""
    delay: float = fault(
        "how long every one is on its way (default 0.0005)", unit=SECONDS, default=0.0005
    )
    """From one host to another, one way."""

    burst: float = fault("a burst of losses begins with it", mark="burst")
    """The way into the bad state of the model of Gilbert and Elliott."""
    burst_length: float = fault(
        "how many datagrams a burst takes, on average (default 10)", unit="N"
    )
    flip: float = fault("it arrives with one to eight bits flipped")
    truncate: float = fault("it arrives cut short")
    crosswire: float = fault("it arrives with the bytes of another", mark="crosswired")
    """Of any datagram that was sent lately in this network."""
    jitter: float = fault("what it takes longer at most, evenly spread", unit=SECONDS)
    tail: float = fault("what it takes longer on average, spread exponentially", unit=SECONDS)
    """Some datagrams take much longer."""
    slow: float = fault("it goes the slow way", mark="slow")
    """The second mode of a distribution of delays that has two."""
    slow_delay: float = fault("what the slow way takes longer (default 1)", unit=SECONDS)
    mtu: float = fault(
        "what is larger is dropped (default: nothing is)", unit="BYTES", mark="too large"
    )
    bandwidth: float = fault(
        "what gets through from one to another (default: everything)",
        unit="BYTES/S",
        mark="queue full",
    )
    queue: float = fault(
        "what waits for its turn at most, with --bandwidth (default 65536)", unit="BYTES"
    )
    """A datagram that finds no room is dropped."""
    send_error: float = fault("it cannot be sent", mark="unsent")
    """`sendto` fails: to the sender, a lost datagram like any other."""
    rebind: float = fault(
        "a NAT gives its sender another address, from this one on", mark="rebound"
    )
    """Answers to the old address are lost."""
    silent: float = fault(
        "a refusal of it, because no process is there, is held back by a firewall"
    )
    """A refusal that would go this way never comes: the firewall stands before the host. Datagrams
    do not meet this fault."""
    replay: float = fault(
        "somebody records it, and repeats it later to any member", mark="replayed"
    )
    """After milliseconds or minutes, to its receiver or another one, also if it was lost."""

    def __post_init__(self) -> None:
        for name, row in ROWS.items():
            value = getattr(self, name)
            if row.unit == SECONDS:
                nanoseconds(value, name)
            elif row.unit == PROBABILITY:
                probability(value, name)
            else:
                amount(value, name)

    @property
    def chancy(self) -> bool:
        """Whether a datagram can meet anything but the delay."""
        harmless = {"delay", "silent"}
        return any(getattr(self, each.name) for each in fields(self) if each.name not in harmless)

    @property
    def bending(self) -> bool:
        """Whether a datagram can arrive with other bytes."""
        return bool(self.corrupt or self.flip or self.truncate or self.crosswire)

    def changed(self, given: Mapping[str, float | None]) -> Faults:
        """These faults with others for one link; None leaves one as it is. `SimError` for a fault
        that does not exist.
        """
        for name in given:
            if name not in ROWS:
                raise SimError(f"a link has no {name!r}; it has {', '.join(ROWS)}")
        return replace(self, **{name: value for name, value in given.items() if value is not None})


ROWS = rows(Faults)
"""Every fault by its name, in the order of the fields."""
