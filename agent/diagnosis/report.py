"""What `coterie debug` tells a maintainer of an agent: neither secrets nor what users wrote.

Of the log there are the names of events and those of their values that cannot be of users; of an
error its type and place, and not its text; of tags and tables in the settings their keys.
"""

from __future__ import annotations

import logging
import platform
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from coterie.agent.process.log_format import RECENT, Past, place
from coterie.node.config import Config
from coterie.node.log_events import USER_FIELDS
from coterie.node.node import Node

PACKAGES = (
    "coterie trio msgpack pynacl sortedcontainers starlette httptools h2"
    " protobuf dnspython opentelemetry-sdk"
).split()
"""Those whose versions are told."""


async def report(node: Node) -> dict[str, Any]:
    """All parts that an agent has no other routes for."""
    return {
        "why": {each.name: cases for each in node.members() if (cases := node.why(each.name))},
        "reachability": await node.reachability(),
        "names": Counter(node.names().values()),
        "settings": settings(node.config),
        "log": [event(past) for past in RECENT.since(0)],
        "tasks": [*tasks()],
        "threads": [*threads()],
        "versions": versions(),
    }


def settings(config: Config) -> dict[str, Any]:
    """All settings. A field that `repr` does not show is a secret."""
    return {
        field.name: _shown(getattr(config, field.name), secret=not field.repr)
        for field in fields(config)
    }


def _shown(value: Any, *, secret: bool) -> Any:
    if value is not None and secret:
        return "(hidden)"
    if isinstance(value, Mapping):
        return sorted(value)
    return str(value) if isinstance(value, Path) else value


def event(past: Past) -> dict[str, Any]:
    """An event of the log."""
    content: dict[str, Any] = {
        "time": datetime.fromtimestamp(past.time, UTC).isoformat(timespec="milliseconds"),
        "level": logging.getLevelName(past.level),
        "event": past.event,
    }
    content |= {name: value for name, value in past.values.items() if name not in USER_FIELDS}
    return content | ({"error": past.error, "at": past.places} if past.error else {})


def tasks() -> Iterator[str]:
    """The tree of trio's tasks, a line for each, and indented below it where it waits."""
    root = trio.lowlevel.current_root_task()
    waiting = [] if root is None else [(root, 0)]
    while waiting:
        task, depth = waiting.pop()
        yield f"{'  ' * depth}{task.name}"
        for frame, line in task.iter_await_frames():
            yield f"{'  ' * depth}  | {place(frame, line)}"
        children = [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        waiting += [(child, depth + 1) for child in children]


def threads() -> Iterator[str]:
    """The threads, and below each where it is."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for number, frame in sys._current_frames().items():
        yield names.get(number, "a thread of another library")
        stack = [f"  | {place(within, line)}" for within, line in traceback.walk_stack(frame)]
        yield from reversed(stack)


def versions() -> dict[str, str]:
    """Those of Python, of the system and of packages."""
    from importlib.metadata import PackageNotFoundError, version  # half a megabyte

    found = {"python": sys.version, "system": platform.platform()}
    for package in PACKAGES:
        try:
            found[package] = version(package)
        except PackageNotFoundError:
            found[package] = "not installed"
    return found
