"""The `lead` subcommand: runs a command while this agent is the leader of an election.

A background thread holds the candidacy open as an event stream and passes its events to the main
thread, which starts the command on election. A second thread stops the command if leadership is
lost.

The command runs in its own session and process group, and stopping it stops the whole group.
Leadership is released only after that. Otherwise, a leftover child process could keep working while
another member leads.
"""

import argparse
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from queue import Empty, SimpleQueue
from secrets import token_hex
from types import FrameType
from typing import Any

from coterie.agent.client import DEFAULT_TIMEOUT, AgentUnreachableError, Client
from coterie.cli.subcommands.common import (
    NegativeAnswer,
    Subparsers,
    UsageError,
    add_subcommand,
    client,
    parse_duration,
)
from coterie.cli.subcommands.long_running import Retrier, warn
from coterie.node import platform
from coterie.node.commands.process_groups import terminate_group
from coterie.node.concurrency.threads import IsolatedThread
from coterie.node.errors import NodeError

KILL_AFTER_SECONDS = 10.0
"""The default for `--kill-after`: the grace period between SIGTERM and SIGKILL."""

CONFIRM_TIMEOUT_SECONDS = 3.0
"""How long leadership may go unconfirmed after the stream breaks before it counts as lost."""

POLL_INTERVAL_SECONDS = 0.5
"""How often to ask the agent to confirm leadership after the stream breaks."""

LEASE_SECONDS = 60.0
"""The lease that replaces a broken stream. The command's grace period is added to it."""

RESIGN_TIMEOUT_SECONDS = 2.0
"""The timeout for releasing leadership after the command has exited."""

FORWARDED_SIGNALS = (*platform.TERMINAL_SIGNALS, signal.SIGTERM, *platform.USER_SIGNALS)
"""A terminal's signals are forwarded to the command's whole group, as a terminal would send them.
Other signals go only to the command itself.
"""

Event = dict[str, Any]


def add(subparsers: Subparsers) -> None:
    lead = add_subcommand(subparsers, "lead", run_lead, timeout=None)
    lead.usage = "coterie lead [OPTIONS] NAME -- COMMAND [ARG ...]"
    lead.add_argument("name", metavar="NAME", help="election name, shared by all candidates")
    text = "exit with 1 if not elected within this time (default: wait forever)"
    lead.add_argument(
        "--timeout", metavar="TIME", type=parse_duration, default=argparse.SUPPRESS, help=text
    )
    text = f"{platform.KILL_AFTER_HELP} (default: 10s)"
    lead.add_argument(
        "--kill-after", metavar="TIME", type=parse_duration, default=KILL_AFTER_SECONDS, help=text
    )
    text = "lead only while the agent sees a majority of the members in its `expected` setting"
    lead.add_argument("--majority", action="store_true", help=text)
    lead.set_defaults(command=[])


def run_lead(args: argparse.Namespace) -> int:
    """Run a command while this agent is the elected leader; other candidates with the same NAME
    wait. The command gets the leadership term in COTERIE_TERM, and is stopped if leadership is
    lost.

    Returns the command's exit code, following shell conventions.
    """
    if not args.command:
        raise UsageError("no command given", remedy=f"run `coterie lead {args.name} -- COMMAND`")
    candidacy = Candidacy(args)
    IsolatedThread(target=candidacy.run, daemon=True).start()
    try:
        return _lead(args, candidacy.events)
    finally:
        candidacy.resign()


def _lead(args: argparse.Namespace, events: SimpleQueue[Event | Exception]) -> int:
    """Wait for the election, then run the command and return its exit code."""
    try:
        first = events.get(timeout=args.timeout)
    except Empty:
        reason = f"another member is the leader of {args.name!r}"
        if args.majority:
            reason = f"either the agent sees no majority, or {reason}"
        raise NegativeAnswer(f"timed out: {reason}") from None
    if isinstance(first, Exception):
        raise first
    environment = os.environ | {"COTERIE_TERM": first["term"], "COTERIE_AGENT": first["agent"]}
    command = Command(args.command, environment, args.kill_after)
    IsolatedThread(
        target=_stop_when_leadership_lost, args=(command, args.name, events), daemon=True
    ).start()
    return command.wait()


class Candidacy:
    """A candidacy in an election, maintained by a background thread.

    Before the election, the candidacy survives any interruption, including an agent restart. After
    the election, it survives only interruptions that leave this agent the leader, such as a token
    rotation.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._path = "v1", "leaders", args.name
        self._id = ""
        self._has_resigned = False
        self._query = {
            "majority": "true" if args.majority else None,
            # If this process is killed, the agent keeps leadership until the watchdog has stopped
            # the command.
            "linger": f"{ceil(args.kill_after + CONFIRM_TIMEOUT_SECONDS)}s",
        }
        self.events = SimpleQueue[Event | Exception]()
        """Receives the election event, followed by the event or error that ends the leadership."""

    def run(self) -> None:
        """Campaign until elected, reconnecting as needed, and report the outcome to `events`."""
        retrier = Retrier()
        try:
            while True:
                with retrier.attempt(), client(self._args, DEFAULT_TIMEOUT) as agent:
                    try:
                        if self._campaign(agent) or self._has_resigned:
                            return
                    finally:
                        was_stream_opened = bool(agent.streams)
                        if was_stream_opened:
                            retrier.record_success()
                    raise AgentUnreachableError(f"the agent at {agent.agent} has left")
        except Exception as error:  # noqa: BLE001
            # The main thread re-raises the error.
            self.events.put(error)

    def _campaign(self, agent: Client) -> bool:
        """Hold one candidacy stream open until it ends. Return whether the agent was elected."""
        self._id = token_hex(8)
        term = ""
        try:
            for event in agent.hold(*self._path, candidate=self._id, **self._query):
                if event["kind"] == "leading":
                    term = event["term"]
                    self.events.put(event | {"agent": agent.agent})
                elif term:
                    self.events.put(event)
                    return True
        except NodeError as error:
            if not term:
                raise
            self.events.put(self._hold_with_lease(term, f"{error}; this agent is still the leader"))
            return True
        if term:
            self.events.put(NodeError("the agent closed the stream"))
        return bool(term)

    def _hold_with_lease(self, term: str, notice: str) -> Exception:
        """Keep leadership with a renewable lease after the stream has broken.

        Prints `notice` once the agent has confirmed `term`. Blocks until leadership is lost, and
        returns the reason.
        """
        lease = f"{ceil(self._args.kill_after + LEASE_SECONDS)}s"
        query = {"ttl": lease, "majority": self._query["majority"]}
        deadline = time.monotonic() + CONFIRM_TIMEOUT_SECONDS
        next_renewal = 0.0
        while True:
            now = time.monotonic()
            try:
                with client(self._args, CONFIRM_TIMEOUT_SECONDS) as agent:
                    # Renew rarely, because every renewal is written to the audit log.
                    if now >= next_renewal:
                        leader = agent.request("PUT", *self._path, self._id, query=query)
                        next_renewal = now + LEASE_SECONDS / 2
                    else:
                        leader = agent.get(*self._path)
            except AgentUnreachableError as error:
                # Another member may be elected at any moment, even if the renewal was applied.
                return NodeError("cannot reach the agent", why=error.why)
            except NodeError as error:
                # The error may be transient, for example while the token file is being rewritten.
                if time.monotonic() > deadline:
                    return error
            else:
                if leader["term"] != term:
                    return NodeError("the agent is no longer the leader")
                if notice:
                    warn(notice)
                    notice = ""
                deadline = now + CONFIRM_TIMEOUT_SECONDS
            time.sleep(POLL_INTERVAL_SECONDS)

    def resign(self) -> None:
        """Withdraw the candidacy, so that another member can be elected. Ignores errors."""
        self._has_resigned = True
        with suppress(NodeError, OSError), client(self._args, RESIGN_TIMEOUT_SECONDS) as agent:
            agent.request("DELETE", *self._path, self._id)


def _stop_when_leadership_lost(
    command: Command, name: str, events: SimpleQueue[Event | Exception]
) -> None:
    event = events.get()
    reason = str(event) if isinstance(event, Exception) else event["why"]
    if command.is_running:
        warn(f"lost leadership of {name!r}: {reason}")
        command.stop()


class Command:
    """A child process that receives the signals sent to this process."""

    def __init__(self, argv: Sequence[str], environment: dict[str, str], kill_after: float) -> None:
        self._kill_after = kill_after
        self._process: subprocess.Popen[bytes] | None = None
        self._pending_signals: list[int] = []
        """Signals that arrived before the child was started."""
        for number in FORWARDED_SIGNALS:
            # Keep ignoring signals that are already ignored, such as SIGHUP under `nohup`.
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._forward_signal)
        self._group = platform.SupervisedGroup(kill_after)
        try:
            words = platform.resolve_command(list(argv))
            process = subprocess.Popen(words, env=environment, **self._group.popen_options)
            self._group.adopt(process.pid)
        except OSError as error:
            self._status = 127 if isinstance(error, FileNotFoundError) else 126
            print(f"coterie: cannot run {argv[0]}: {error.strerror}", file=sys.stderr)
            return
        self._process = process
        # Ignore Ctrl-Z, because a suspended process could not stop the command.
        for number in platform.SUSPEND_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        # A closing console also tells the command to exit, which the exit of this process would cut
        # short.
        platform.on_console_close(threading.Event().wait)
        for pending in self._pending_signals:
            self._forward_signal(pending, None)

    def _forward_signal(self, number: int, _: FrameType | None) -> None:
        if self._process is None:
            self._pending_signals.append(number)
        elif number in platform.TERMINAL_SIGNALS:
            self._group.forward(number)
        else:
            self._process.send_signal(number)

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    def wait(self) -> int:
        """Wait for the command to exit, stop the rest of its group, and return its exit code."""
        if self._process is None:
            return self._status
        status = self._process.wait()
        self.stop()
        self._group.release()
        return status if status >= 0 else 128 - status

    def stop(self) -> None:
        """Send SIGTERM to the process group, followed by SIGKILL after the grace period."""
        assert self._process is not None
        terminate_group(self._process, self._group, self._kill_after)
