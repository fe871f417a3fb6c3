"""What all protocol machines of one member share."""

from __future__ import annotations

from dataclasses import dataclass

from .effects import Readiness
from .hooks import Listener, Work
from .members.membership import Membership
from .operator_warnings import Troubles
from .outbox import Outbox
from .random_streams import RandomStreams
from .timers import Timers
from .timing import Timing

NOT_STARTED = Readiness(ready=False, reason="it has not started")


@dataclass(slots=True, eq=False)
class Shared:
    """The first parameter of a machine."""

    membership: Membership
    timing: Timing
    timers: Timers
    random: RandomStreams
    outbox: Outbox
    troubles: Troubles
    listener: Listener
    work: Work
    readiness: Readiness = NOT_STARTED
    """Whether this member can be relied on: see `admission.py`."""
    is_refused: bool = False
    """Whether another member answered that it does not count this one."""
