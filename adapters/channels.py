"""A channel layer for Django Channels, in the processes of the site themselves.

    CHANNEL_LAYERS = {"default": {"BACKEND": "coterie.adapters.channels.CoterieChannelLayer"}}

Everything travels as broadcasts of the node that all adapters share. What holds:

* *A channel of one process* (`new_channel`, so each consumer) gets the messages of one sender in
  order, each at most once. They are lost with that process.
* *A group* reaches the channels that were in it at each process when the message arrived there. A
  channel is in a group for as long as its process runs, or until it is discarded.
* *Any other channel* is a queue for workers. A message waits in the process that sent it until a
  task anywhere asks for one, and goes to that task only: never to two, also in a partition. It is
  lost when the process that has it ends, or when a partition begins while it is under way.
* *In a partition* each side goes on alone. What one side sends meanwhile arrives at the other one
  if the partition was short (`docs/guarantees.md`, broadcasts), and before it has expired.
* `ChannelFull` is raised at once for a channel of this process. For one of another process it is
  raised once that process has said so; messages until then are dropped.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from math import inf
from secrets import token_hex
from threading import Lock
from typing import Any, NamedTuple

import msgpack
from channels import exceptions
from channels.exceptions import ChannelFull
from channels.layers import BaseChannelLayer

from coterie.adapters.long_messages import Assembly, broadcasts
from coterie.adapters.shared_node import shared_node
from coterie.gossip import UserEvent, UserEventsLost
from coterie.node.threaded.base import broadcast_at_once, listen, say

log = logging.getLogger("coterie")

MESSAGE_BYTES = 4 * 1024 * 1024
"""The largest message, as msgpack: more than 1 MB of JSON, which all layers have to carry, whatever
is in it."""

ROOM_POLL_SECONDS = 0.005
"""Seconds between two looks whether there is room for another broadcast."""

ASK_AGAIN_SECONDS = 1.0
"""Seconds after which a task that waits asks another process for a message: the first one may have
ended."""

DROPPED_LOG_SECONDS = 10.0
"""The least seconds between two lines about dropped messages."""

CHANNELS_MAX = 10_000
"""The most channels of which this process remembers that they are full, or that it takes messages
from them."""


class MessageTooLarge(exceptions.MessageTooLarge, ValueError):  # noqa: N818  # the name of Channels
    """A message has more than `MESSAGE_BYTES`, and was not sent. It was a `ValueError` alone in
    earlier releases.
    """


class CoterieChannelLayer(BaseChannelLayer):
    """The channel layer. Its settings go into `CONFIG`; layers with the same `prefix` belong
    together.
    """

    extensions = ("groups", "flush")

    def __init__(
        self,
        expiry: float = 60,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        group_expiry: float = 86400,
        prefix: str = "asgi",
    ) -> None:
        """A message ends after `expiry` seconds, and the place of a channel in a group after
        `group_expiry`. A channel holds `capacity` messages in each process, or what
        `channel_capacity` says for the first pattern that its name matches.
        """
        super().__init__(expiry=expiry, capacity=capacity)
        self.channel_capacity = self.compile_capacities(channel_capacity or {})
        self.group_expiry = group_expiry
        self.prefix = prefix
        self._posts: dict[int, PostOffice] = {}

    async def _here(self) -> PostOffice:
        """The part of this layer that belongs to this process: after a fork there is another."""
        process = os.getpid()
        if process not in self._posts:
            node = await asyncio.to_thread(shared_node)
            self._posts.setdefault(process, PostOffice(self, node))  # perhaps another thread did it
        return self._posts[process]

    def _packed(self, message: Mapping[str, Any]) -> bytes:
        if not isinstance(message, dict):
            raise TypeError(f"a message is a dict, not {message!r}")
        data: bytes = msgpack.packb(message)
        if len(data) > MESSAGE_BYTES:
            size = f"{MESSAGE_BYTES} bytes as msgpack, and this one {len(data)}"
            raise MessageTooLarge(f"a message has at most {size}")
        return data

    async def send(self, channel: str, message: Mapping[str, Any]) -> None:
        """Send a message to a channel. `ChannelFull` when that has no room."""
        self.require_valid_channel_name(channel)
        data = self._packed(message)
        if not await (await self._here()).send(channel, data):
            raise ChannelFull(channel)

    async def receive(self, channel: str) -> dict[str, Any]:
        """The next message of a channel; one of a single process is received there."""
        self.require_valid_channel_name(channel)
        post = await self._here()
        assert "!" not in channel or post.owns(channel), f"{channel} belongs to another process"
        message: dict[str, Any] = msgpack.unpackb(await post.receive(channel), strict_map_key=False)
        return message

    async def new_channel(self, prefix: str = "specific") -> str:
        """The name of a new channel, which only this process receives from."""
        return f"{prefix}.{(await self._here()).name}!{token_hex(8)}"

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await (await self._here()).change_group("add", group, channel)

    async def group_discard(self, group: str, channel: str) -> None:
        """Take a channel out of a group."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await (await self._here()).change_group("discard", group, channel)

    async def group_send(self, group: str, message: Mapping[str, Any]) -> None:
        """Send a message to all channels of a group; those that are full do not get it."""
        self.require_valid_group_name(group)
        data = self._packed(message)
        await (await self._here()).group_send(group, data)

    async def flush(self) -> None:
        """Drop all messages and groups, in all processes."""
        await (await self._here()).flush()

    async def close(self) -> None:
        """Nothing has to be closed: the node leaves when the program ends."""

    close_pools = close
    """The name that the layers with Redis have for it."""


class PostOffice:
    """The messages, tasks and groups of one process, and what it tells the others.

    A broadcast is `[sender, receiver, what, …]`, where both are `name`s, and the receiver is empty
    for all; `long_messages.py` has those in parts. They are taken in by the node's thread.
    """

    def __init__(self, layer: CoterieChannelLayer, node: Any) -> None:
        self.name = token_hex(8)
        self._layer = layer
        self._node = node
        self._topic = f"channels {layer.prefix}"
        self._lock = Lock()
        """Held for changes of the dictionaries below, and never during a call of the node."""
        self._groups: dict[str, dict[str, float]] = {}
        """When each channel was added."""
        self._full: dict[str, float] = {}
        """Channels of other processes that are full, and until when this is believed."""
        self._told_full: dict[str, None] = {}
        """Channels of this process that others believe to be full."""
        self._offers: dict[str, dict[str, float]] = {}
        """For each channel that tasks here have received from: the processes that have messages,
        and until when this is believed.
        """
        self._asked: dict[str, float] = {}
        """When a message was asked for, and has not come."""
        self._said_full = -inf
        """When the log last had a line about a full channel."""
        self._assembly = Assembly()
        self._boxes = Mailboxes(self._leave_groups)
        self._listener = listen(node, self._topic, self._hear)

    def owns(self, channel: str) -> bool:
        """Whether a channel is one of this process."""
        return _owner(channel) == self.name

    def _letter(self, data: bytes, seconds: float | None = None) -> Letter:
        return Letter(time.monotonic() + (self._layer.expiry if seconds is None else seconds), data)

    async def _say(self, to: str, *words: Any) -> None:
        """Broadcast to one process, or to all, as soon as there is room."""
        for each in broadcasts(words):
            said = [self.name, to, *each]
            while not broadcast_at_once(self._node, self._topic, said):  # noqa: ASYNC110  # time helps
                await asyncio.sleep(ROOM_POLL_SECONDS)

    def _answer(self, to: str, *words: Any) -> None:
        """The same in the node's thread."""
        for each in broadcasts(words):
            say(self._node, self._topic, [self.name, to, *each])

    # Channels.

    async def send(self, channel: str, data: bytes) -> bool:
        """Send a message. False when the channel is full."""
        owner = _owner(channel)
        if owner in ("", self.name):
            put = self._boxes.put(channel, self._letter(data), self._layer.get_capacity(channel))
            if put is Put.FIRST and not owner:
                await self._say("", "offer", channel)
            return put is not Put.FULL
        if self._full.get(channel, 0.0) > time.monotonic():
            return False
        await self._say(owner, "letter", channel, float(self._layer.expiry), data)
        return True

    async def receive(self, channel: str) -> bytes:
        """The next message."""
        while True:
            letter = self._boxes.take(channel)
            if letter is not None:
                if channel in self._told_full:
                    self._told_full.pop(channel, None)
                    await self._say("", "free", channel)
                return letter.data
            try:
                if "!" in channel:
                    await self._boxes.wait(channel)
                else:
                    await self._look_elsewhere(channel)
            except asyncio.CancelledError:
                if self._boxes.is_left(channel) and "!" not in channel:
                    broadcast_at_once(self._node, self._topic, [self.name, "", "offer", channel])
                raise

    async def _look_elsewhere(self, channel: str) -> None:
        """Wait for a message, of this process or of another."""
        if channel not in self._offers:
            self._remember(self._offers, channel, {})
            await self._say("", "anyone", channel)
        waiting = asyncio.ensure_future(self._boxes.wait(channel))
        try:
            while not waiting.done():
                asked = self._whom_to_ask(channel)
                if asked is not None:
                    await self._say(asked, "ask", channel)
                await asyncio.wait([waiting], timeout=ASK_AGAIN_SECONDS)
        finally:
            if not waiting.done():
                waiting.cancel()
                with suppress(asyncio.CancelledError):
                    await waiting

    def _whom_to_ask(self, channel: str) -> str | None:
        """A process that has messages, unless one was asked a moment ago."""
        now = time.monotonic()
        with self._lock:
            offers = self._offers.get(channel, {})
            for name in [name for name, until in offers.items() if until <= now]:
                del offers[name]
            if not offers or self._asked.get(channel, -inf) > now - ASK_AGAIN_SECONDS / 2:
                return None
            self._asked[channel] = now
            name = next(iter(offers))
            offers[name] = offers.pop(name)  # the processes take turns
            return name

    # Groups. A channel of one process is in groups there; any other one where it was added.

    async def change_group(self, what: str, group: str, channel: str) -> None:
        """Add a channel to a group, or discard it."""
        owner = _owner(channel)
        if owner in ("", self.name):
            self._change_group(what, group, channel)
        if owner != self.name and (owner or what == "discard"):
            await self._say(owner, what, group, channel)

    def _change_group(self, what: str, group: str, channel: str) -> None:
        with self._lock:
            if what == "add":
                self._groups.setdefault(group, {})[channel] = time.monotonic()
            elif group in self._groups:
                self._groups[group].pop(channel, None)
                if not self._groups[group]:
                    del self._groups[group]

    def _remember(self, table: dict[str, Any], key: str, value: Any) -> None:
        """Set an entry, and drop the oldest one beyond the bound."""
        with self._lock:
            table[key] = value
            if len(table) > CHANNELS_MAX:
                del table[next(iter(table))]

    def _leave_groups(self, channel: str) -> None:
        """A message has ended in this channel, so nothing receives from it any more."""
        with self._lock:
            groups = [group for group, channels in self._groups.items() if channel in channels]
        for group in groups:
            self._change_group("discard", group, channel)

    async def group_send(self, group: str, data: bytes) -> None:
        """Send a message to all channels of a group."""
        for channel in self._deliver(group, self._letter(data)):
            await self._say("", "offer", channel)
        await self._say("", "group", group, float(self._layer.expiry), data)

    def _deliver(self, group: str, letter: Letter) -> list[str]:
        """Put a message into the channels that are in a group here; those to be offered."""
        oldest = time.monotonic() - self._layer.group_expiry
        with self._lock:
            channels = dict(self._groups.get(group, {}))
        offered = []
        for channel, since in channels.items():
            if since < oldest:
                self._change_group("discard", group, channel)
                continue
            put = self._boxes.put(channel, letter, self._layer.get_capacity(channel))
            if put is Put.FIRST and "!" not in channel:
                offered.append(channel)
            elif put is Put.FULL:
                self._say_full(channel)
        return offered

    def _say_full(self, channel: str) -> None:
        """Log that a message was dropped, at most once in a while."""
        if self._said_full < time.monotonic() - DROPPED_LOG_SECONDS:
            self._said_full = time.monotonic()
            capacity = self._layer.get_capacity(channel)
            text = "a message was dropped: the channel %s has %s unread ones, its capacity"
            log.warning(text, channel, capacity)

    async def flush(self) -> None:
        """Drop everything everywhere."""
        self._clear()
        await self._say("", "flush")

    def _clear(self) -> None:
        self._boxes.clear()
        with self._lock:
            self._groups.clear()
            self._full.clear()
            self._told_full.clear()

    # What other processes say, in the node's thread.

    def _hear(self, event: UserEvent | UserEventsLost) -> None:
        if isinstance(event, UserEventsLost):
            log.warning("messages of channels may be lost: %s broadcasts are", event.missed)
            for channel in self._boxes.channels():
                if "!" not in channel:
                    self._answer("", "offer" if self._boxes.holds(channel) else "anyone", channel)
            return
        match event.payload:
            case [str(sender), str(to), *words] if sender != self.name and to in ("", self.name):
                self._take(sender, words)

    def _take(self, sender: str, words: list[Any]) -> None:
        """Take in what another process says; what only later versions say is passed over."""
        match words:
            case ["part", bytes(number), int(place), int(total), bytes(data)]:
                if whole := self._assembly.add(number, place, total, data):
                    self._take(sender, whole)
            case ["letter", str(channel), float(seconds), bytes(data)]:
                capacity = self._layer.get_capacity(channel)
                if self._boxes.put(channel, self._letter(data, seconds), capacity) is Put.FULL:
                    self._say_full(channel)
                    self._remember(self._told_full, channel, None)
                    self._answer("", "full", channel)
            case ["group", str(group), float(seconds), bytes(data)]:
                for channel in self._deliver(group, self._letter(data, seconds)):
                    self._answer("", "offer", channel)
            case ["add" | "discard" as what, str(group), str(channel)]:
                self._change_group(what, group, channel)
            case ["anyone", str(channel)]:
                if self._boxes.holds(channel):
                    self._answer(sender, "offer", channel)
            case ["offer", str(channel)]:
                with self._lock:
                    if channel in self._offers:
                        self._offers[channel][sender] = time.monotonic() + self._layer.expiry
                self._ask(channel)
            case ["ask", str(channel)]:
                letter = self._boxes.take(channel)
                if letter is None:
                    self._answer(sender, "none", channel)
                else:
                    seconds = letter.ends - time.monotonic()
                    self._answer(sender, "given", channel, seconds, letter.data)
                    if not self._boxes.holds(channel):
                        self._answer("", "none", channel)
            case ["given", str(channel), float(seconds), bytes(data)]:
                self._asked.pop(channel, None)
                # We asked for it, so there is room. The task that waited may have given up.
                if self._boxes.put(channel, self._letter(data, seconds), inf) is not Put.TAKEN:
                    self._answer("", "offer", channel)
                self._ask(channel)
            case ["none", str(channel)]:
                with self._lock:
                    self._offers.get(channel, {}).pop(sender, None)
                self._asked.pop(channel, None)
                self._ask(channel)
            case ["full", str(channel)]:
                self._remember(self._full, channel, time.monotonic() + self._layer.expiry)
            case ["free", str(channel)]:
                self._full.pop(channel, None)
            case ["flush"]:
                self._clear()

    def _ask(self, channel: str) -> None:
        """Ask for a message, if a task waits for one."""
        if self._boxes.is_awaited(channel):
            asked = self._whom_to_ask(channel)
            if asked is not None:
                self._answer(asked, "ask", channel)


def _owner(channel: str) -> str:
    """The name of the process that a channel belongs to; empty for one of no process."""
    head, mark, _ = channel.partition("!")
    return head.rpartition(".")[2] if mark else ""


class Letter(NamedTuple):
    """A message as bytes, and when it ends, by the monotonic clock."""

    ends: float
    data: bytes


class Put(Enum):
    """What became of a message."""

    FULL = "there was no room for it"
    TAKEN = "a task was woken, and takes it"
    FIRST = "it waits, and no other message does"
    BEHIND = "it waits behind others"


Waiter = tuple[asyncio.AbstractEventLoop, "asyncio.Future[None]"]


@dataclass(slots=True)
class Mailbox:
    """One channel."""

    letters: deque[Letter] = field(default_factory=deque)
    waiters: deque[Waiter] = field(default_factory=deque)


class Mailboxes:
    """All channels in which something waits in this process; `neglected` gets each whose next
    message has ended.

    Any thread may put messages in, and tasks of any event loop may take them out. Each message goes
    to one task, in order. What is bounded is the number of messages in a channel; a message ends
    when its time is over.
    """

    def __init__(self, neglected: Callable[[str], None]) -> None:
        self._neglected = neglected
        self._lock = Lock()
        self._boxes: dict[str, Mailbox] = {}

    def put(self, channel: str, letter: Letter, capacity: float) -> Put:
        """Add a message, and wake a task that waits for it."""
        with self._lock:
            for other in list(islice(self._boxes, 2)):  # perhaps nothing receives there any more
                self._boxes[other] = old = self._boxes.pop(other)
                self._drop_ended(other, old)
                self._tidy(other, old)
            box = self._boxes.setdefault(channel, Mailbox())
            self._drop_ended(channel, box)
            if len(box.letters) >= capacity:
                return Put.FULL
            box.letters.append(letter)
            if self._wake(box):
                return Put.TAKEN
            return Put.FIRST if len(box.letters) == 1 else Put.BEHIND

    def take(self, channel: str) -> Letter | None:
        """The next message, if there is one."""
        with self._lock:
            box = self._boxes.get(channel)
            if box is None:
                return None
            self._drop_ended(channel, box)
            letter = box.letters.popleft() if box.letters else None
            self._tidy(channel, box)
            return letter

    async def wait(self, channel: str) -> None:
        """Return when there may be a message."""
        loop = asyncio.get_running_loop()
        waiter = (loop, loop.create_future())
        with self._lock:
            box = self._boxes.setdefault(channel, Mailbox())
            if box.letters:
                return
            box.waiters.append(waiter)
        try:
            await waiter[1]
        finally:
            with self._lock:
                if waiter in box.waiters:
                    box.waiters.remove(waiter)
                    self._tidy(channel, box)

    def is_left(self, channel: str) -> bool:
        """Whether a message is left that no task here takes. A task that was woken and gives up has
        to call this: it wakes the next.
        """
        with self._lock:
            box = self._boxes.get(channel)
            return box is not None and bool(box.letters) and not self._wake(box)

    def holds(self, channel: str) -> bool:
        """Whether messages wait here."""
        with self._lock:
            box = self._boxes.get(channel)
            return box is not None and bool(box.letters)

    def is_awaited(self, channel: str) -> bool:
        """Whether a task waits here."""
        with self._lock:
            box = self._boxes.get(channel)
            return box is not None and bool(box.waiters)

    def channels(self) -> list[str]:
        """All channels in which messages or tasks wait."""
        with self._lock:
            return list(self._boxes)

    def clear(self) -> None:
        """Drop all messages."""
        with self._lock:
            for channel, box in list(self._boxes.items()):
                box.letters.clear()
                self._tidy(channel, box)

    def _wake(self, box: Mailbox) -> bool:
        while box.waiters:
            loop, future = box.waiters.popleft()
            with suppress(RuntimeError):  # that loop is closed
                loop.call_soon_threadsafe(_finish, future)
                return True
        return False

    def _drop_ended(self, channel: str, box: Mailbox) -> None:
        now = time.monotonic()
        while box.letters and box.letters[0].ends <= now:
            box.letters.popleft()
            self._neglected(channel)

    def _tidy(self, channel: str, box: Mailbox) -> None:
        if not box.letters and not box.waiters and self._boxes.get(channel) is box:
            del self._boxes[channel]


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
