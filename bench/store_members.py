"""Real members for the topic `store`: each is a node in a process of its own, which runs functions.

A benchmark gives a member an async function, which is called there with its node. Memory is read
from the kernel, and the disk from the sizes of files, so a member does not measure itself.
"""

from __future__ import annotations

import logging
import multiprocessing
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, Concatenate, ParamSpec, TypeVar

import trio

from coterie import Config, Node
from coterie.bench.agents import cpu_seconds, mebibytes, wait_for

P = ParamSpec("P")
R = TypeVar("R")

SYNC_SECONDS_MAX = 600.0
"""Limit on the seconds until a member has the data of the others."""

PUTS = 15
"""Puts whose datagrams are looked at for the size of a message."""


class Member:
    """A member on loopback; its process ends with `close`, or when this one ends."""

    def __init__(self, name: str, join: Sequence[str] = (), data: Path | None = None) -> None:
        """Start it, and wait until its node runs."""
        self.name, self.data = name, data
        context = multiprocessing.get_context("spawn")
        self._line, theirs = context.Pipe()
        settings = {"name": name, "bind": "127.0.0.1:0", "join": join, "data_dir": data}
        self._process = context.Process(target=serve, args=(theirs, settings), daemon=True)
        self._process.start()
        theirs.close()
        self.address: str
        self.started: float
        """The seconds that the start of its node took, without that of Python."""
        self.address, self.started = self.answer()

    def call(
        self,
        function: Callable[Concatenate[Node, P], Awaitable[R]],
        *args: P.args,
        **named: P.kwargs,
    ) -> R:
        """What this function returns there."""
        self.ask(function, *args, **named)
        result: R = self.answer()
        return result

    def ask(
        self,
        function: Callable[Concatenate[Node, P], Awaitable[object]],
        *args: P.args,
        **named: P.kwargs,
    ) -> None:
        """Let it run a function, without waiting: `answer` does."""
        self._line.send((function, args, named))

    def answer(self) -> Any:
        return self._line.recv()

    def catch_up(self, wanted: str) -> float:
        """The seconds from its start until it has the data with this digest; call it at once."""
        return self.started + self.call(until_equal, wanted)

    @property
    def cpu_seconds(self) -> float:
        """The CPU time of its process so far."""
        assert self._process.pid is not None
        return cpu_seconds(self._process.pid)

    @property
    def memory(self) -> float:
        """The memory of this process alone, in MiB."""
        return mebibytes(self._process.pid, "Private_")

    @property
    def disk(self) -> float:
        """The size of its data directory, in MiB."""
        assert self.data is not None, "a member without a directory"
        return sum(path.stat().st_size for path in self.data.iterdir()) / 2**20

    def kill(self) -> None:
        """End its process at once, without a word to the others."""
        self._process.kill()

    def close(self) -> None:
        """Let it leave, and wait for the end of its process."""
        self._line.close()
        self._process.join()


def serve(line: Connection, settings: dict[str, Any]) -> None:
    """The process of a member: run functions until the other end is closed."""
    logging.getLogger("coterie").setLevel(logging.ERROR)  # not that the last member leaves
    trio.run(take_part, line, settings)


async def take_part(line: Connection, settings: dict[str, Any]) -> None:
    """Start the node, and call what comes through the pipe with it."""
    began = time.perf_counter()
    async with Node(Config(profile="local", **settings)) as node:
        line.send((str(node.address), time.perf_counter() - began))
        while True:
            try:
                function, args, named = await trio.to_thread.run_sync(line.recv)
            except EOFError:
                return
            line.send(await function(node, *args, **named))


class Members(ExitStack):
    """Members of one cluster; the end of the block lets them leave."""

    def __init__(self, size: int, folder: Path | None = None) -> None:
        """Start that many; with `folder`, each has a data directory in it."""
        super().__init__()
        self._folder = folder
        self.running: list[Member] = []
        for number in range(size):
            self.add(f"m{number}")
        wait_for(lambda: all(m.call(sees) == size for m in self.running), "to see each other")

    def add(self, name: str, *, disk: bool = True) -> Member:
        """Start one more, under a new name or under that of one that ended."""
        join = [self.running[0].address] if self.running else []
        data = self._folder / name if self._folder is not None and disk else None
        member = Member(name, join, data)
        self.callback(member.close)
        self.running.append(member)
        return member

    def restart(self) -> Member:
        """Let the last one leave, and start it again with its data directory."""
        last = self.running.pop()
        last.close()
        return self.add(last.name)

    def settle(self) -> str:
        """Wait until all have the same data, and return its digest."""

        def same() -> bool:
            return len({member.call(digest) for member in self.running}) == 1

        wait_for(same, "until all have the same data")
        return self.running[0].call(digest)


# What a member can be asked.


async def sees(node: Node) -> int:
    """The members that it sees alive."""
    return sum(member.state == "alive" for member in node.members())


async def digest(node: Node) -> str:
    return node.digest()


async def until_equal(node: Node, wanted: str) -> float:
    """Return the seconds until the node has the data with the digest `wanted`, or later data.

    A leave and a start may write records of the protocol, which change the digest.
    """
    began = time.perf_counter()
    with trio.fail_after(SYNC_SECONDS_MAX):
        # A watch would take time of its own.
        while node.digest() != wanted and not node.readiness.ready:  # noqa: ASYNC110
            await trio.sleep(0.002)
    return time.perf_counter() - began


async def message_bytes(node: Node, name: str) -> float:
    """The size of a datagram that tells of a put: the median of some."""
    values, sizes = node.map(name), []
    for number in range(PUTS):
        before = node.statistics()
        values.put("put", number)
        await trio.sleep(0.02)
        after = node.statistics()
        sent = after.datagrams_sent - before.datagrams_sent
        sizes.append((after.bytes_sent - before.bytes_sent) / max(1, sent))
    return median(sizes)
