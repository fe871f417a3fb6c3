"""The verb lead: a command runs while this agent's candidate leads.

The command is in a session and a process group of its own. What ends it ends the whole group, and
the leadership is not given up before that: else a process that it left behind would still work
while another member leads.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from queue import Empty, SimpleQueue
from secrets import token_hex
from threading import Thread
from types import FrameType
from typing import Any

from coterie.agent.client import AgentUnreachableError, Client
from coterie.cli.subcommands.common import Subparsers, UsageError, add_verb, client, time_of
from coterie.cli.subcommands.long_running import Troubles, say
from coterie.node.commands.process_groups import end, reach
from coterie.node.errors import NodeError

SILENCE_SECONDS_MAX = 25.0
"""Seconds without a word of the agent after which the leadership counts as lost. It sends a comment
every ten."""

KILL_AFTER_SECONDS = 10.0
"""Seconds between SIGTERM and SIGKILL, unless `--kill-after` says otherwise."""

RETAKE_SECONDS = 3.0
"""Seconds without the agent's word that it leads on, after its stream has broken off."""

LOOK_SECONDS = 0.5
"""Seconds between two questions whether it does."""

LEASE_SECONDS = 60.0
"""Seconds for which it then leads without a word of this process, beside the time that the command
has to end."""

RESIGN_SECONDS_MAX = 2.0
"""Limit on the seconds in which the agent is told that the command has ended."""

OF_TERMINAL = signal.SIGINT, signal.SIGQUIT, signal.SIGHUP
"""Signals that a terminal sends to all processes of a command. Others are for the command alone."""

PASSED_ON = *OF_TERMINAL, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2

GUARD = """
read group || exit
read _
kill -TERM -$group
left=$0
while kill -0 -$group; do
    [ $left -gt 0 ] || kill -KILL -$group
    left=$((left - 1))
    sleep 1
done
"""
"""A shell script that reads the number of a process group, and ends that when its input ends."""

Event = dict[str, Any]


def add(subparsers: Subparsers) -> None:
    lead = add_verb(subparsers, "lead", run_lead, timeout=None)
    lead.usage = "coterie lead [OPTIONS] NAME -- COMMAND [ARG ...]"
    lead.add_argument("name", metavar="NAME", help="what all that ask for it have in common")
    text = "wait so long for the leadership, and then end with 1 (default: for ever)"
    lead.add_argument(
        "--timeout", metavar="TIME", type=time_of, default=argparse.SUPPRESS, help=text
    )
    text = "how long the command has to end after SIGTERM (default: 10s)"
    lead.add_argument(
        "--kill-after", metavar="TIME", type=time_of, default=KILL_AFTER_SECONDS, help=text
    )
    text = "lead only while the agent sees most of the members in its setting `expected`"
    lead.add_argument("--majority", action="store_true", help=text)
    lead.set_defaults(command=[])


def run_lead(args: argparse.Namespace) -> int:
    """Run a command while this agent leads under a name: one at a time of all that ask for it. It
    has the term in COTERIE_TERM, and is ended when another member leads.

    The exit code is that of the command, as a shell has it.
    """
    if not args.command:
        raise UsageError("no command follows", remedy=f"coterie lead {args.name} -- COMMAND")
    candidacy = Candidacy(args)
    Thread(target=candidacy.run, daemon=True).start()
    try:
        return _lead(args, candidacy.news)
    finally:
        candidacy.end()


def _lead(args: argparse.Namespace, news: SimpleQueue[Event | Exception]) -> int:
    """Run the command when the agent says that it leads."""
    try:
        first = news.get(timeout=args.timeout)
    except Empty:
        raise NodeError(f"another member leads {args.name!r}") from None
    if isinstance(first, Exception):
        raise first
    environment = os.environ | {"COTERIE_TERM": first["term"], "COTERIE_AGENT": first["agent"]}
    command = Command(args.command, environment, args.kill_after)
    Thread(target=_end_when_lost, args=(command, args.name, news), daemon=True).start()
    return command.wait()


class Candidacy:
    """The wish to lead. Until this agent leads, it outlives everything, as a restart of the agent;
    from then on, all that leaves the leadership with this agent, as a new token.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._path = "v1", "leaders", args.name
        self._id = ""
        self._query = {
            "majority": "true" if args.majority else None,
            # If this process is killed, the agent leads on until the command has ended: see GUARD.
            "linger": f"{ceil(args.kill_after + RETAKE_SECONDS)}s",
        }
        self.news = SimpleQueue[Event | Exception]()
        """That this agent leads, and then why it does not any more."""

    def run(self) -> None:
        """Listen to the agent."""
        troubles = Troubles()
        try:
            while True:
                with troubles.outlived(), client(self._args, SILENCE_SECONDS_MAX) as agent:
                    try:
                        if self._has_led(agent):
                            return
                    finally:
                        if agent.streams:
                            troubles.over()
                    raise AgentUnreachableError(f"the agent at {agent.agent} has left")
        except Exception as error:  # noqa: BLE001  # it is raised in the main thread
            self.news.put(error)

    def _has_led(self, agent: Client) -> bool:
        """Whether the agent has led, when it ends the stream."""
        self._id, term = token_hex(8), ""
        try:
            for event in agent.hold(*self._path, candidate=self._id, **self._query):
                if event["kind"] == "leading":
                    term = event["term"]
                    self.news.put(event | {"agent": agent.agent})
                elif term:
                    self.news.put(event)
                    return True
        except NodeError as error:
            if not term:
                raise
            self.news.put(self._retaken(term, f"{error}; this agent leads on"))
            return True
        if term:
            self.news.put(NodeError("the agent has ended the stream"))
        return bool(term)

    def _retaken(self, term: str, text: str) -> Exception:
        """Keep the leadership without a stream, which has broken off, and say so with this text;
        return why it is lost.
        """
        lease = f"{ceil(self._args.kill_after + LEASE_SECONDS)}s"
        query = {"ttl": lease, "majority": self._query["majority"]}
        until, renewal = time.monotonic() + RETAKE_SECONDS, 0.0
        while True:
            began = time.monotonic()
            try:
                with client(self._args, RETAKE_SECONDS) as agent:
                    if began >= renewal:  # seldom: each one is in the audit log
                        found = agent.request("PUT", *self._path, self._id, query=query)
                        renewal = began + LEASE_SECONDS / 2
                    else:
                        found = agent.get(*self._path)
            except AgentUnreachableError as error:
                return error  # others may lead in a moment
            except NodeError as error:  # as while a file with a token is written
                if time.monotonic() > until:
                    return error
            else:
                if found["term"] != term:
                    return NodeError("the agent does not lead any more")
                if text:
                    say(text)
                until, text = began + RETAKE_SECONDS, ""
            time.sleep(LOOK_SECONDS)

    def end(self) -> None:
        """The command has ended, so others may lead."""
        with suppress(NodeError, OSError), client(self._args, RESIGN_SECONDS_MAX) as agent:
            agent.request("DELETE", *self._path, self._id)


def _end_when_lost(command: Command, name: str, news: SimpleQueue[Event | Exception]) -> None:
    event = news.get()
    why = str(event) if isinstance(event, Exception) else event["why"]
    if command.runs:
        say(f"the leadership {name!r} is lost: {why}")
        command.end()


class Command:
    """A command that runs, and gets the signals that this process gets."""

    def __init__(
        self, words: Sequence[str], environment: dict[str, str], kill_after: float
    ) -> None:
        self._kill_after = kill_after
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []
        """Signals that came before there was a process."""
        for number in PASSED_ON:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as with nohup
                signal.signal(number, self._pass_on)
        self._guard = _guard(kill_after)
        try:
            process = subprocess.Popen(words, env=environment, start_new_session=True)
        except OSError as error:
            self._status = 127 if isinstance(error, FileNotFoundError) else 126
            print(f"coterie: cannot run {words[0]}: {error.strerror}", file=sys.stderr)
            return
        if self._guard is not None and self._guard.stdin is not None:
            self._guard.stdin.write(f"{process.pid}\n".encode())
        self._process = process
        # Suspended, this process could not end the command any more.
        signal.signal(signal.SIGTSTP, signal.SIG_IGN)
        for early in self._early:
            self._pass_on(early, None)

    def _pass_on(self, number: int, _: FrameType | None) -> None:
        if self._process is None:
            self._early.append(number)
        elif number in OF_TERMINAL:
            reach(self._process.pid, number)
        else:
            self._process.send_signal(number)

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.returncode is None

    def wait(self) -> int:
        """Its exit status, when it and all processes of its group have ended."""
        if self._process is None:
            return self._status
        status = self._process.wait()
        self.end()
        if self._guard is not None:
            self._guard.kill()
            self._guard.wait()
        return status if status >= 0 else 128 - status

    def end(self) -> None:
        """End its process group: with SIGTERM, and with SIGKILL when that does not help."""
        assert self._process is not None
        end(self._process, self._kill_after)


def _guard(kill_after: float) -> subprocess.Popen[bytes] | None:
    """A process that ends the command when this one has been killed."""
    words = ["sh", "-c", GUARD, str(ceil(kill_after))]
    with suppress(OSError):  # there is no shell
        return subprocess.Popen(
            words,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    return None
