"""Client managers for python-socketio and Flask-SocketIO, which need no message queue.

    server = socketio.AsyncServer(client_manager=AsyncCoterieManager())

Messages are broadcasts of the host's agent or an embedded node, so each process receives the
messages of another process in order and at most once. They are encoded as JSON, and never
unpickled.

python-socketio calls `_publish` to send a message. Its `initialize` starts a background task that
reads the incoming messages from `_listen`. Both methods use a `_Transport`, whose inbox another
thread fills. Each broadcast is `[sender, "message", data]`. A large message is split into "part"
broadcasts, which the receiver reassembles.
"""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from queue import Full, Queue
from typing import Any

from socketio.async_pubsub_manager import AsyncPubSubManager
from socketio.packet import Packet
from socketio.pubsub_manager import PubSubManager

from coterie.adapters.long_messages import Reassembler, split_message
from coterie.adapters.shared_node import given_agent
from coterie.adapters.topics import Topic, log_failure
from coterie.crdt import CrdtError
from coterie.crdt.core.values import pack, unpack
from coterie.node.concurrency.initial_data import may_block
from coterie.node.concurrency.threads import run_in_asyncio_thread

log = logging.getLogger("coterie")

MAX_MESSAGE_BYTES = 16 * 1024 * 1024

MAX_UNREAD_MESSAGES = 65_536

Message = dict[str, Any]


class _Transport:
    """Sends and receives the encoded messages of one manager in one process."""

    def __init__(self, channel: str, sender: str) -> None:
        self.inbox: Queue[bytes] = Queue(MAX_UNREAD_MESSAGES)
        self.on_arrival: Callable[[], object] = lambda: None
        """Called in a background thread after a message was added to `inbox`."""
        self.topic = Topic(f"socketio {channel}", self._on_payload, self._on_loss)
        self._sender = sender
        self._reassembler = Reassembler()
        self._is_overflowing = False
        self._last_deferred: Future[None] | None = None

    def defer(self, function: Callable[..., None], *args: Any) -> Future[None]:
        """Call `function` in a background thread, after all earlier deferred calls."""
        future = self.topic.defer(function, *args)
        self._last_deferred = future
        return future

    def wait_for_deferred(self) -> None:
        """Block until the calls that have been deferred so far are finished."""
        if self._last_deferred is not None:
            wait([self._last_deferred])

    def send(self, data: bytes) -> None:
        """Broadcast `data`, and block while the agent or the node starts or has no capacity."""
        for chunk in split_message(["message", data]):
            self.topic.send([self._sender, *chunk])

    def _on_loss(self, reason: str) -> None:
        log.warning("Socket.IO messages may have been lost: %s", reason)

    def _on_payload(self, payload: Any) -> None:
        match payload:
            case [str(sender), "part", bytes(message_id), int(index), int(total), bytes(data)]:
                if sender != self._sender:
                    self._enqueue(self._reassembler.add(message_id, index, total, data))
            case [str(sender), *fields] if sender != self._sender:
                self._enqueue(fields)

    def _enqueue(self, fields: list[Any] | None) -> None:
        match fields:
            case ["message", bytes(data)]:
                # Warn again only after the reader has caught up.
                if self.inbox.empty():
                    self._is_overflowing = False
                try:
                    self.inbox.put_nowait(data)
                except Full:
                    if not self._is_overflowing:
                        log.warning(
                            "dropping Socket.IO messages: %s are unread", self.inbox.maxsize
                        )
                    self._is_overflowing = True
                # RuntimeError means that the reader's event loop is closed.
                with suppress(RuntimeError):
                    self.on_arrival()


class _CoterieMixin:
    """The encoding and the per-process state of both managers."""

    name = "coterie"
    channel: str
    json: Any

    def __init__(
        self,
        channel: str = "socketio",
        write_only: bool = False,
        logger: logging.Logger | None = None,
        json: Any = None,
    ) -> None:
        super().__init__(channel, write_only, logger, json)  # type: ignore[call-arg]
        self._transports: dict[int, _Transport] = {}

    @property
    def host_id(self) -> str:
        """The ID of this manager. Forked workers with one ID would ignore each other's messages."""
        return f"{self._base_id}-{os.getpid()}"

    @host_id.setter
    def host_id(self, value: str) -> None:
        self._base_id = value

    @property
    def _transport(self) -> _Transport:
        process = os.getpid()
        if process not in self._transports:
            self._transports.setdefault(process, _Transport(self.channel, self.host_id))
        return self._transports[process]

    def _encode(self, message: Message) -> bytes:
        # python-socketio encodes the binary data of an event, but not the arguments of a callback.
        args, attachments = Packet.deconstruct_binary(list(message.get("args", ())))
        data = pack([self.json.dumps(message | {"args": args}), *map(bytes, attachments)])
        if len(data) > MAX_MESSAGE_BYTES:
            raise ValueError(f"message must be at most {MAX_MESSAGE_BYTES} bytes, got {len(data)}")
        return data

    def _decode(self, data: bytes) -> Message:
        """Return the message, or an empty one, which the server ignores, if `data` is malformed."""
        try:
            fields: Any = unpack(data)
            message: Message = self.json.loads(fields[0])
            if attachments := fields[1:]:
                message["args"] = Packet.reconstruct_binary(message["args"], attachments)
            return dict(message)
        except CrdtError, LookupError, TypeError, ValueError:
            log.debug("dropped a malformed Socket.IO message of %s bytes", len(data))
            return {}


class CoterieManager(_CoterieMixin, PubSubManager):
    """The client manager for `socketio.Server` and Flask-SocketIO.

    Args:
        channel: Only managers with the same channel exchange messages.
        write_only: Whether the manager only emits, as in a script or a background job.
        logger: The logger to use instead of the server's.
        json: The JSON module of a manager that has no server.
    """

    def set_server(self, server: Any) -> None:
        """Attach the manager to `server`, which then accepts a client only once it can receive."""
        super().set_server(server)
        accept = server.eio.handlers["connect"]

        def on_connect(*args: Any) -> Any:
            self.initialize()
            return accept(*args)

        server.eio.on("connect", on_connect)

    def initialize(self) -> None:
        """Start to receive messages in this process, unless that has been done.

        Raises:
            RuntimeError: The server uses eventlet, or gevent without a `HostAgent` and patching.
        """
        if self.write_only:
            return
        mode = self.server.async_mode
        if mode != "threading" and not (mode.startswith("gevent") and _can_use_gevent()):
            raise RuntimeError(
                f"CoterieManager does not support the async mode {mode!r};"
                " try: pass async_mode='threading' to the server,"
                " or use a HostAgent and gevent's monkey patching"
            )
        if self._transport.topic.subscribe():
            super().initialize()

    def _publish(self, data: Message) -> None:
        transport = self._transport
        encoded = self._encode(data)

        def send() -> None:
            # The result of a callback arrives as a message, so this process must be listening.
            if data.get("callback"):
                self.initialize()
            transport.send(encoded)

        # `send` can block, which a caller on an event loop or with the node's lock must not do. The
        # messages of such a caller go to a background thread, and later messages wait behind them.
        if may_block():
            transport.wait_for_deferred()
            send()
        else:
            transport.defer(send).add_done_callback(log_failure)

    def _listen(self) -> Iterator[Message]:
        while True:
            yield self._decode(self._transport.inbox.get())


class AsyncCoterieManager(_CoterieMixin, AsyncPubSubManager):
    """The client manager for `socketio.AsyncServer`. It takes the arguments of `CoterieManager`."""

    thread: asyncio.Task[None] | None = None
    """The task that handles incoming messages, under the name that python-socketio gives it."""

    def set_server(self, server: Any) -> None:
        """Attach the manager to `server`, which then accepts a client only once it can receive."""
        super().set_server(server)
        accept = server.eio.handlers["connect"]

        async def on_connect(*args: Any) -> Any:
            await self._subscribe()
            return await accept(*args)

        server.eio.on("connect", on_connect)

    def initialize(self) -> None:
        """Start the task that handles incoming messages, unless it is running."""
        if not self.write_only and (self.thread is None or self.thread.done()):
            super().initialize()

    async def _subscribe(self) -> None:
        if not self.write_only and not self._transport.topic.is_subscribed:
            await run_in_asyncio_thread(self._transport.topic.subscribe)
        self.initialize()

    async def _publish(self, data: Message) -> None:
        transport = self._transport
        encoded = self._encode(data)
        if data.get("callback"):
            await self._subscribe()
        await asyncio.wrap_future(transport.defer(transport.send, encoded))

    async def _listen(self) -> AsyncIterator[Message]:
        transport = self._transport
        loop = asyncio.get_running_loop()
        arrived = asyncio.Event()
        transport.on_arrival = lambda: loop.call_soon_threadsafe(arrived.set)
        await self._subscribe()
        while True:
            # Later arrivals wait for the next round, so that a flood cannot starve other tasks.
            for _ in range(transport.inbox.qsize()):
                yield self._decode(transport.inbox.get_nowait())
            await arrived.wait()
            arrived.clear()


def _can_use_gevent() -> bool:
    """Return whether the manager needs no node, and its threads and queues are cooperative."""
    monkey = sys.modules.get("gevent.monkey")
    is_patched = monkey is not None and all(map(monkey.is_module_patched, ("socket", "threading")))
    return is_patched and given_agent() is not None
