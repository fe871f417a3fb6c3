"""The roles and phases of an agent, and the rule for whether its exit leaves a snapshot."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Role(Enum):
    """What an agent is to the other agents. The role is final once the agent listens."""

    MAIN = auto()
    """A main agent that a worker has started. It exits after the workers that are like its starter,
    and makes way for a successor with other settings.
    """
    SERVICE = auto()
    """A main agent that runs until a signal arrives, and is never replaced."""
    SECOND = auto()
    """The agent of a further data directory. It exits with the main agent."""


class Phase(Enum):
    """What an agent does with the requests of its workers."""

    HOLDING = auto()
    """No node is running, and the requests wait for the next attempt to start one."""
    SERVING = auto()
    """The node has started, and the server applies the requests."""
    FAILING = auto()
    """The node has failed to start. The requests get its error until the next attempt is due."""
    HANDING_OVER = auto()
    """The requests wait for a successor. If the successor fails, this agent resumes."""
    EXITING = auto()
    """The requests wait until the server closes, and then go to the next agent."""


NEXT_PHASES = {
    Phase.HOLDING: {Phase.SERVING, Phase.FAILING, Phase.EXITING},
    Phase.SERVING: {Phase.HOLDING, Phase.HANDING_OVER, Phase.EXITING},
    Phase.FAILING: {Phase.SERVING, Phase.FAILING, Phase.EXITING},
    Phase.HANDING_OVER: {Phase.SERVING, Phase.HOLDING},
    Phase.EXITING: set(),
}
"""The phases that can follow each phase."""


class Exit(NamedTuple):
    """What an agent knows when it exits."""

    role: Role
    has_data: bool
    """Whether its node is running, and has data."""
    has_data_dir: bool
    has_workers: bool = False
    """Whether any worker of the application is running."""
    has_workers_of_other_directories: bool = False
    """Whether one of those workers has another data directory than this agent, or has none."""
    may_be_stopping: bool = False
    """Whether its starter may belong to a service that is stopping, and will start again."""
    has_staying_main_agent: bool = False
    """Whether this is a second agent whose main agent keeps running, and will keep its writes."""
    are_writes_confirmed: bool = False
    """Whether this is a second agent whose writes are all on the disk of the main agent."""


def leaves_snapshot(state: Exit) -> bool:
    """Return whether the next main agent needs a snapshot from an agent that exits in `state`.

    Always leaving a snapshot would be simpler. But a snapshot is not encrypted, takes memory, and
    undoes a restore of the data directory.
    """
    if not state.has_data:
        return False
    if state.role is Role.SECOND:
        # The workers say nothing here, because a site has no workers while it restarts.
        return not state.has_staying_main_agent and not state.are_writes_confirmed
    if state.has_data_dir:
        return state.has_workers_of_other_directories
    return state.has_workers or state.role is Role.SERVICE or state.may_be_stopping
