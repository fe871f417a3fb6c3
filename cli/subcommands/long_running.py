"""Retry logic for subcommands that run until they receive a signal.

These subcommands usually run unattended. After their first success, they survive any error: they
report it once and keep retrying. Before the first success, they exit immediately on any error that
a retry cannot fix, so that configuration mistakes are noticed.
"""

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
    DEFAULT_TIMEOUT,
    AgentProblemError,
    AgentUnreachableError,
    AgentUntrustedError,
    Client,
)
from coterie.cli.output import describe_os_error, print_error
from coterie.cli.subcommands.common import client
from coterie.node import platform
from coterie.node.errors import NodeError

RETRY_INTERVAL_SECONDS = 1.0

DISK_FULL_ERRNOS = errno.ENOSPC, errno.EDQUOT


class Retrier:
    """Decides whether to retry after an error, and suppresses repeated error messages.

    Args:
        wait_for_agent: Retry connection errors even before the first success, for subcommands that
            may start before the agent.
        timeout: Give up at the first error after this many seconds.
    """

    def __init__(self, *, wait_for_agent: bool = False, timeout: float = math.inf) -> None:
        self._wait_for_agent = wait_for_agent
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._last_message = ""
        self.has_succeeded = False
        """Whether an attempt has succeeded. If so, all errors are retried."""

    @property
    def remaining_seconds(self) -> float:
        return self._deadline - time.monotonic()

    def record_success(self) -> None:
        """Record a success, so that the next error is reported even if it repeats the last one."""
        self.has_succeeded = True
        self._last_message = ""

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Report and suppress an error in the block, then sleep until the next retry is due.

        A broken pipe always propagates. Before the first success, so does any non-transient error.
        """
        try:
            yield
        except Exception as error:
            should_retry = self.has_succeeded or self._is_transient(error)
            if platform.is_broken_pipe(error) or not should_retry:
                raise
            if self.remaining_seconds < RETRY_INTERVAL_SECONDS:
                raise NodeError(
                    f"gave up after {self._timeout:g} s", why=describe_error(error)
                ) from None
            if (message := describe_error(error)) != self._last_message:
                warn(message)
                self._last_message = message
            time.sleep(RETRY_INTERVAL_SECONDS)

    def _is_transient(self, error: Exception) -> bool:
        match error:
            case AgentProblemError():
                return error.status >= 500
            case AgentUnreachableError():
                return self._wait_for_agent and not isinstance(error, AgentUntrustedError)
            case OSError():
                return error.errno in DISK_FULL_ERRNOS
        return False


def describe_error(error: Exception) -> str:
    if isinstance(error, OSError):
        return describe_os_error(error)
    return str(error) or type(error).__name__


def warn(message: str) -> None:
    """Print `message` to stderr, ignoring write errors such as a full disk."""
    with suppress(OSError):
        print_error(message)


def reconnecting_stream(
    args: argparse.Namespace,
    open_stream: Callable[[Client], Iterator[dict[str, Any]]],
    reconnect_timeout: float = math.inf,
) -> Iterator[dict[str, Any]]:
    """Yield the items of a stream, and reopen the stream whenever it closes or breaks.

    Each attempt creates a new client, so it picks up a restarted agent and a rotated token file.
    After `reconnect_timeout` seconds without a stream, iteration stops if the agent left
    gracefully, and raises `AgentUnreachableError` otherwise.
    """
    retrier = Retrier()
    has_left = False
    deadline = math.inf
    while time.monotonic() < deadline:
        with retrier.attempt(), client(args, DEFAULT_TIMEOUT) as agent:
            closed_cleanly = False
            try:
                yield from open_stream(agent)
                closed_cleanly = True
            finally:
                was_stream_opened = bool(agent.streams)
                if was_stream_opened:
                    retrier.record_success()
                    has_left = closed_cleanly
                    deadline = time.monotonic() + reconnect_timeout
            raise AgentUnreachableError(f"the agent at {agent.agent} has left")
    if not has_left:
        raise AgentUnreachableError(
            f"the stream broke off and could not be reopened within {reconnect_timeout:g} s"
        )


def print_line(line: str) -> None:
    """Print and flush `line`. If stdout is a regular file, retry until the write succeeds.

    This lets a subcommand that is redirected to a file survive a full disk.
    """
    try:
        print(line, flush=True)
    except OSError:
        if not stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            raise
    else:
        return
    retrier = Retrier()
    retrier.has_succeeded = True
    while True:
        with retrier.attempt():
            sys.stdout.flush()
            return
