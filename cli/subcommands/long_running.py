"""What verbs have in common that run until a signal ends them.

Nobody watches them, so after their first success nothing else ends them: they say what is wrong,
once, and try again. At the start, what waiting does not mend ends them at once.
"""

from __future__ import annotations

import argparse
import errno
import math
import os
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from coterie.agent.client import (
    AgentProblemError,
    AgentUnreachableError,
    AgentUntrustedError,
    Client,
)
from coterie.cli.output import complain, refused
from coterie.cli.subcommands.common import client
from coterie.node.errors import NodeError

STREAM_TIMEOUT = 60.0
"""Seconds without data after which a stream counts as dead; the agent sends a comment every ten."""

RETRY_SECONDS = 1.0
"""Seconds between two tries."""

FULL = errno.ENOSPC, errno.EDQUOT


class Troubles:
    """What goes wrong while a verb goes on."""

    def __init__(self, *, waits: bool = False, seconds: float = math.inf) -> None:
        """`waits` is for a verb that may be started before its agent. After so many seconds, the
        next trouble ends it.
        """
        self._waits = waits
        self._seconds = seconds
        self._until = time.monotonic() + seconds
        self._said = ""
        self.has_begun = False
        """Whether the verb has succeeded once. From then on, it outlives everything."""

    @property
    def left(self) -> float:
        """The seconds that are left."""
        return self._until - time.monotonic()

    def over(self) -> None:
        """All is well, so the next trouble is said even if it is the same."""
        self.has_begun, self._said = True, ""

    @contextmanager
    def outlived(self) -> Iterator[None]:
        """Say what goes wrong in this block, and wait a moment. At the start, what will not pass is
        raised.
        """
        try:
            yield
        except Exception as error:
            if isinstance(error, BrokenPipeError) or not (self.has_begun or self._passes(error)):
                raise
            if self.left < RETRY_SECONDS:
                raise NodeError(f"given up after {self._seconds:g} s", why=words(error)) from None
            if (text := words(error)) != self._said:
                say(text)
                self._said = text
            time.sleep(RETRY_SECONDS)

    def _passes(self, error: Exception) -> bool:
        match error:
            case AgentProblemError():
                return error.status >= 500
            case AgentUnreachableError():
                return self._waits and not isinstance(error, AgentUntrustedError)
            case OSError():
                return error.errno in FULL
        return False


def words(error: Exception) -> str:
    """An error as one line."""
    return refused(error) if isinstance(error, OSError) else str(error) or type(error).__name__


def say(text: str) -> None:
    """Tell the operator; where stderr cannot be written, as on a full disk, go on all the same."""
    with suppress(OSError):
        complain(text)


def items(
    args: argparse.Namespace,
    ask: Callable[[Client], Iterator[dict[str, Any]]],
    patience: float = math.inf,
) -> Iterator[dict[str, Any]]:
    """Iterate over the items of a stream. When it ends or breaks off, it is asked for again, also
    at an agent that has started anew, and with what is in the file of the token then. After so many
    seconds without a stream, the items end if the agent had left, else an error is raised.
    """
    troubles, has_left, until = Troubles(), False, math.inf
    while time.monotonic() < until:
        with troubles.outlived(), client(args, STREAM_TIMEOUT) as agent:
            is_whole = False
            try:
                yield from ask(agent)
                is_whole = True
            finally:
                if agent.streams:
                    troubles.over()
                    has_left, until = is_whole, time.monotonic() + patience
            raise AgentUnreachableError(f"the agent at {agent.agent} has left")
    if not has_left:
        raise AgentUnreachableError(f"the stream broke off, and none began within {patience:g} s")


def tell(line: str) -> None:
    """Print a line at once. In a file on a full disk, it waits for room."""
    try:
        print(line, flush=True)
    except OSError:
        if not stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            raise
    else:
        return
    troubles = Troubles()
    troubles.has_begun = True
    while True:
        with troubles.outlived():
            sys.stdout.flush()
            return
