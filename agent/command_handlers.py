"""Runs the commands with which an operator answers queries and events.

A command gets the topic, the payload and the name of the member that sent it in its environment,
and the payload on standard input too. What it prints is the answer to a query. It runs without a
shell. No command holds up the agent: how long it runs, how much is kept of what it prints, and how
many messages wait for it is limited.
"""

from __future__ import annotations

import json
import logging
import os
import shlex
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import trio

from coterie.gossip import UserEvent
from coterie.node.commands.command_runs import Run
from coterie.node.config import Config
from coterie.node.json_values import plain, printable
from coterie.node.log_events import LogMessage, log_event
from coterie.node.messaging import Question
from coterie.node.node import Node

log = logging.getLogger("coterie")

EVENTS_MAX = 256
"""Events of one topic that wait for its command; further ones are dropped."""

QUERIES_MAX = 16
"""Queries of one topic that are being answered; further ones are declined."""

ALL_QUERIES_MAX = 48
"""The same for all topics. A node answers 64 queries at a time, and some are about the cluster."""

TOGETHER = 4
"""Commands that answer queries of one topic at the same time."""


def missing(config: Config) -> list[LogMessage]:
    """A sentence for each command that cannot be run as things are."""
    sentences = []
    for setting, commands in (("on_query", config.on_query), ("on_event", config.on_event)):
        for topic, line in commands.items():
            program = shlex.split(line)[0]
            if shutil.which(program) is None:
                why = "is not executable" if Path(program).is_file() else "is not there"
                path = os.environ.get("PATH", os.defpath)
                where = Path(program).absolute() if "/" in program else f"PATH={path}"
                command = f"{program!r} for {topic!r} {why} ({where})"
                event = log_event("command.missing", command=command)
                sentences.append(LogMessage(f"{setting}: the command {command}", event))
    return sentences


class Handlers:
    """The commands of one agent, which is reached at `http`."""

    def __init__(self, node: Node, http: str) -> None:
        self._node = node
        self._http = http
        self._limits: dict[str, trio.CapacityLimiter] = {}
        self._answered: set[str] = set()
        """The topics of queries that have a command."""
        self._queries = Counter[str]()
        """Queries that are being answered, by topic."""
        self._full: set[str] = set()
        """Topics of which queries were declined since the last time when none was open."""
        self._runs: set[Run] = set()
        self._ending = False

    async def run(self) -> None:
        """Answer queries, and run a command for each event, until the node has left. Each event
        that has a command goes into the queue of its topic.
        """
        self.follow_settings()
        queues: dict[str, trio.MemorySendChannel[tuple[UserEvent, str]]] = {}
        dropped = Counter[str]()
        events = self._node.broadcasts()
        async with trio.open_nursery() as nursery:
            async for event in events:
                commands = self._node.config.on_event
                if not isinstance(event, UserEvent):
                    if commands:
                        log.warning(
                            "up to %d events are lost to the commands",
                            event.missed,
                            extra=log_event("broadcast.lost", "count"),
                        )
                elif event.topic in commands:
                    if event.topic not in queues:
                        queue = trio.open_memory_channel[tuple[UserEvent, str]](EVENTS_MAX)
                        queues[event.topic], waiting = queue
                        nursery.start_soon(self._work_off, waiting, dropped)
                    try:
                        queues[event.topic].send_nowait((event, commands[event.topic]))
                    except trio.WouldBlock:
                        if not dropped[event.topic]:
                            text = "events about %r are dropped: %d wait for the command"
                            log.warning(
                                text,
                                event.topic,
                                EVENTS_MAX,
                                extra=log_event("broadcast.dropping", "topic", "waiting"),
                            )
                        dropped[event.topic] += 1

    def follow_settings(self) -> None:
        """Answer queries about the topics that have a command now, and no others."""
        topics = set(self._node.config.on_query)
        for topic in self._answered - topics:
            self._node.answer(topic, None)
        for topic in topics - self._answered:
            self._node.answer(topic, self._answer)
            self._limits.setdefault(topic, trio.CapacityLimiter(TOGETHER))
        self._answered = topics

    def end(self) -> None:
        """Start no further command, and end those that run: with SIGTERM, and after `GRACE` with
        SIGKILL.
        """
        self._ending = True
        for run in self._runs:
            run.give_up("was ended, because the agent leaves")

    async def _answer(self, question: Question) -> str | dict[str, str]:
        """Answer a query with what its command prints, or decline it at once if many wait."""
        topic, line = question.topic, self._node.config.on_query[question.topic]
        if self._queries[topic] >= QUERIES_MAX or self._queries.total() >= ALL_QUERIES_MAX:
            if topic not in self._full:
                self._full.add(topic)
                log.warning(
                    "queries about %r are declined: too many wait for the command",
                    topic,
                    extra=log_event("query.declined", "topic"),
                )
            return {"error": "declined: too many queries wait for the command"}
        self._queries[topic] += 1
        try:
            async with self._limits[topic]:
                run = Run(line, answers=True)
                await self._carry_out(run, question.asker, topic, question.payload)
                return run.answer
        finally:
            self._queries[topic] -= 1
            if not self._queries[topic]:
                self._full.discard(topic)

    async def _work_off(
        self, waiting: trio.MemoryReceiveChannel[tuple[UserEvent, str]], dropped: Counter[str]
    ) -> None:
        """Run the command of a topic for one event after the other: that which it had then."""
        async for event, line in waiting:
            if count := dropped.pop(event.topic, 0):
                log.warning(
                    "%d events about %r were dropped",
                    count,
                    event.topic,
                    extra=log_event("broadcast.dropped", "count", "topic"),
                )
            run = Run(line, answers=False)
            await self._carry_out(run, event.origin, event.topic, event.payload)

    async def _carry_out(self, run: Run, origin: str, topic: str, payload: Any) -> None:
        """Run a command for a message, and log what goes wrong."""
        if self._ending:
            run.give_up("was not started, because the agent leaves")
            return
        text = "" if payload is None else payload
        if not isinstance(text, str):
            text = json.dumps(plain(payload), ensure_ascii=False, allow_nan=False)
        environment = {
            "COTERIE_TOPIC": topic,
            "COTERIE_PAYLOAD": text,
            "COTERIE_ORIGIN": origin,
            "COTERIE_NAME": self._node.name,
            "COTERIE_AGENT": self._http,
        }
        self._runs.add(run)
        try:
            await run.carry_out(environment, text.encode(), self._node.config.command_timeout)
        finally:
            self._runs.discard(run)
            if run.fault:
                last = printable(run.errors.last.decode(errors="replace").strip())
                log.warning(
                    "the command `%s` for the %s %r of %s %s%s",
                    printable(run.line),
                    "query" if run.answers else "event",
                    topic,
                    printable(origin),
                    run.fault,
                    last and f": {last}",
                    extra=log_event(
                        "command.failed", "command", "kind", "topic", "member", "reason", "output"
                    ),
                )
