"""What the checkers remember about each process of a run, also after its exit.

The checkers read these records to decide whether a fault excuses a lost or late write. `Exemptions`
updates the fields as the run proceeds, with two exceptions: `WrongClocks` writes the clock fields,
and `Oracle` sets `is_cut_off`.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.crdt.core.context import Dot
from coterie.gossip import Peer
from coterie.sim.environment.host import Host


@dataclass(slots=True, eq=False)
class Process:
    """One process, from its start to its exit."""

    host: Host
    peer: Peer
    directory: object | None
    """The identity of the data directory, which its clones share. None if there is no disk."""
    started_at: int
    stepped_at: int = 0
    """The latest time at which the process handled a datagram, a timer or an API call."""

    # Membership.
    names: set[str] = field(default_factory=set)
    epochs: set[int] = field(default_factory=set)
    """Every name and epoch that the process has had, including the current ones."""
    listed_at: list[int] = field(default_factory=list)
    """The times at which all other members listed this process or its crashed predecessor."""
    is_cut_off: bool = False
    """Whether the process is permanently partitioned from the members that are checked."""
    was_forced_out: bool = False
    """Whether an operator has forced the member to leave, or has expelled it."""

    # Clocks.
    last_wall: int = 0
    peak_wall: int = 0
    """The highest reading of the process's wall clock, so never below `last_wall`."""
    peak_followed: int = 0
    """The highest time of another member's clock that the process has followed."""
    had_wrong_time: bool = False
    """Whether the process has had a wrong wall clock, or has followed another member's clock."""

    # The end of the process.
    exited_at: int | None = None
    left_at: int | None = None
    """The time at which the process began to leave, or None if it never did."""
    heir: str = ""
    """The replica that agreed to inherit the process's bounded-counter rights."""
    is_heir_record_skipped: bool = False
    """Whether a restore has marked the record of the process's heir as seen, and omitted it."""
    lost_power: bool = False

    # Durability.
    next_in_directory: Process | None = None
    """The next process that started from the same data directory, if any."""
    may_be_unsaved: bool = False
    """Whether the process has exited, and may not be recorded in any data directory."""
    has_unsaved_updates: bool = False
    """Whether the next process in the directory started without some updates of this process."""
    has_faulty_disk: bool = False
    has_paused_write: bool = False
    """Whether its application wrote during a pause that has not ended yet."""
    resumed_at: int = 0
    """The end of the latest pause with a write, which could not be saved before that time."""


class WriteSource(NamedTuple):
    """Where and when a write was made."""

    process: Process
    at: int
    dot: Dot
