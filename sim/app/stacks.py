"""Finds the lines at which the application's tasks are waiting."""

import gc
import sys
from collections.abc import Iterable, Iterator
from traceback import StackSummary
from types import FrameType
from typing import Any

from coterie.sim.app.world import module_of

LIBRARIES = sys.stdlib_module_names | {"anyio", "coterie", "coterie_pytest", "outcome", "trio"}

MAX_STACKS = 6


def awaited_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def held_values(coroutine: Any) -> Iterator[object]:
    """Yield the variables of a suspended coroutine, and the exceptions that it is propagating."""
    while getattr(coroutine, "cr_frame", None) is not None:
        yield from gc.get_referents(coroutine)
        coroutine = coroutine.cr_await


def describe_waits(stacks: Iterable[Iterable[FrameType]]) -> str:
    """Return the application's part of the first distinct `stacks`, formatted like tracebacks."""
    texts: dict[str, None] = {}
    for stack in stacks:
        frames = [frame for frame in stack if module_of(frame).partition(".")[0] not in LIBRARIES]
        if frames and len(texts) < MAX_STACKS:
            lines = StackSummary.extract((frame, frame.f_lineno) for frame in frames).format()
            texts["\nwaiting at:\n" + "".join(lines).rstrip()] = None
    return "".join(texts)
