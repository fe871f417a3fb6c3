"""Streams the broadcasts that the agent's node receives to the workers that have subscribed.

A worker turns a connection into a stream with a `SUBSCRIBE` request. After the response, the agent
only writes to that connection, and each message is a `Delivery`.

When an agent is replaced, its workers reconnect in any order, so one worker may publish before
another has subscribed again. A new agent therefore keeps its first broadcasts, and *replays* them
to each worker that comes from an earlier agent.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Container
from contextlib import suppress
from threading import Lock, Thread
from typing import Any

from coterie.adapters.host_agent.acceptor import Connection
from coterie.adapters.host_agent.protocol import SEND_FLAGS, Delivery, Status, encode, monotonic
from coterie.adapters.shared_node import given_node, shared_node
from coterie.crdt.core.values import pack
from coterie.gossip import UserEvent, UserEventsLost
from coterie.node import internal_api

MAX_BACKLOG_BYTES = 32 * 1024 * 1024
"""Maximum size of the unsent messages of one stream, and of the messages kept for a replay."""

REPLAY_SECONDS = 30.0
"""How long after the start of its node the agent offers a replay."""

CLOSE_TIMEOUT_SECONDS = 2.0
"""How long an exiting agent waits for slow workers to read their backlogs."""


class Stream:
    """Writes to one worker without blocking. It has a thread only while the socket is full."""

    def __init__(self, connection: Connection, topic: str) -> None:
        self.connection, self.topic = connection, topic
        self._lock = Lock()
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._dropped = 0
        """The number of dropped messages that the worker has not been told about."""
        self._writer: Thread | None = None

    def push(self, message: bytes) -> None:
        """Send or queue `message`, or drop it if the backlog is full."""
        # The worker may have exited.
        with self._lock, suppress(OSError):
            if self._writer is None:
                with suppress(BlockingIOError):
                    sent = self.connection.sock.send(message, SEND_FLAGS | socket.MSG_DONTWAIT)
                    message = message[sent:]
            if self._backlog_bytes + len(message) > MAX_BACKLOG_BYTES:
                self._dropped += 1
            elif message:
                self._backlog.append(message)
                self._backlog_bytes += len(message)
                if self._writer is None:
                    self._start_writer()

    def _start_writer(self) -> None:
        writer = Thread(target=self._write_backlog, daemon=True)
        try:
            writer.start()
        except RuntimeError:
            # The system allows no more threads. The worker reports the loss, and subscribes again.
            self.connection.sock.shutdown(socket.SHUT_RDWR)
        else:
            self._writer = writer

    def _write_backlog(self) -> None:
        with suppress(OSError):
            while message := self._take_message():
                self.connection.sock.sendall(message, SEND_FLAGS)

    def _take_message(self) -> bytes | None:
        with self._lock:
            if self._dropped and self._backlog_bytes < MAX_BACKLOG_BYTES // 2:
                self._backlog.append(report := encode(Delivery(monotonic(), None, self._dropped)))
                self._backlog_bytes += len(report)
                self._dropped = 0
            if not self._backlog:
                self._writer = None
                return None
            self._backlog_bytes -= len(self._backlog[0])
            return self._backlog.popleft()

    def wait_until_sent(self, deadline: float) -> None:
        """Wait until the backlog is empty, or until `deadline`."""
        if (writer := self._writer) is not None:
            writer.join(max(0, deadline - monotonic()))


class Relay:
    """The streams of one server."""

    def __init__(self) -> None:
        self._created_at = monotonic()
        self._lock = Lock()
        """Orders the messages of all streams. Never held while calling the node."""
        self._streams: list[Stream] = []
        self._node: Any = None
        self._listener: object = None
        self._replay: list[tuple[str, bytes]] = []
        """The topic and the message of each of the first broadcasts."""
        self._replay_bytes = 0
        self._replay_until = self._created_at

    def follow_node(self) -> None:
        """Listen to the agent's node, which changes when a service restarts a failed node."""
        if (node := given_node()) is not None and node is not self._node:
            self._replay_until = monotonic() + REPLAY_SECONDS
            self._node, self._listener = node, internal_api.listen_to_all(node, self._on_event)

    def subscribe(self, connection: Connection, topic: str, seen_until: float | None) -> None:
        """Respond to a `SUBSCRIBE` request, and stream the broadcasts of `topic`.

        `seen_until` is the time of the last message that the worker has from an agent, if any.
        """
        # Other members send their broadcasts only to a node that has joined.
        shared_node()
        connection.begin_stream()
        stream = Stream(connection, topic)
        with self._lock:
            # If this agent ran beside the worker's previous agent, a replay would repeat messages.
            is_successor = seen_until is not None and seen_until < self._created_at
            stream.push(encode((Status.RESULT, monotonic(), [])))
            for its_topic, message in self._replay if is_successor else ():
                if its_topic == topic:
                    stream.push(message)
            self._streams.append(stream)

    def prune(self, connections: Container[Connection]) -> None:
        """Free the streams whose connections are not in `connections`, and an expired replay."""
        with self._lock:
            self._streams = [each for each in self._streams if each.connection in connections]
            if monotonic() > self._replay_until:
                self._replay.clear()

    def drain(self) -> None:
        """Give the workers time to read their backlogs. Call this after the node has stopped."""
        deadline = monotonic() + CLOSE_TIMEOUT_SECONDS
        for stream in self._streams:
            stream.wait_until_sent(deadline)

    def _on_event(self, event: UserEvent | UserEventsLost) -> None:
        with self._lock:
            now = monotonic()
            if isinstance(event, UserEventsLost):
                for stream in self._streams:
                    stream.push(encode(Delivery(now, None, event.missed)))
                return
            streams = [each for each in self._streams if each.topic == event.topic]
            is_kept = now < self._replay_until and self._replay_bytes < MAX_BACKLOG_BYTES
            if not streams and not is_kept:
                return
            message = encode(Delivery(now, pack(event.payload), 0))
            if is_kept:
                self._replay.append((event.topic, message))
                self._replay_bytes += len(message)
            for stream in streams:
                stream.push(message)
