"""Streams the broadcasts that the agent's node receives to the workers that have subscribed.

A worker turns a connection into a stream with a `SUBSCRIBE` request. After the response, the agent
only writes to that connection.

A new agent fetches the broadcasts that other members still retain, and its workers reconnect in any
order. The agent therefore keeps the recent entries, and replays them to each worker that comes from
an earlier agent. The worker skips the entries that it already has (see `positions.py`).
"""

import socket
from collections import deque
from collections.abc import Container
from contextlib import suppress
from threading import Lock, Thread

from coterie.adapters.host_agent.acceptor import Connection
from coterie.adapters.host_agent.protocol import SEND_FLAGS, Delivery, Status, encode, monotonic
from coterie.adapters.positions import remember
from coterie.adapters.shared_node import shared_node
from coterie.gossip.effects import StreamEntry
from coterie.node import BlockingNode, internal_api
from coterie.node.concurrency.threads import IsolatedThread

MAX_BACKLOG_BYTES = 32 * 1024 * 1024
"""Maximum size of the unsent messages of one stream."""

MAX_REPLAY_BYTES = 24 * 1024 * 1024
"""Maximum size of the entries that are kept for a replay. They fit in a backlog."""

ENTRY_OVERHEAD_BYTES = 200

REPLAY_SECONDS = 30.0
"""How long an entry is kept for a replay."""

CLOSE_TIMEOUT_SECONDS = 2.0
"""How long an exiting agent waits for slow workers to read their backlogs."""


class Stream:
    """Writes to one worker without blocking. It has a thread only while the socket is full."""

    def __init__(self, connection: Connection, topic: str) -> None:
        self.connection = connection
        self.topic = topic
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
                    sent = self.connection.sock.send(message, SEND_FLAGS)
                    message = message[sent:]
            if self._backlog_bytes + len(message) > MAX_BACKLOG_BYTES:
                self._dropped += 1
            elif message:
                self._backlog.append(message)
                self._backlog_bytes += len(message)
                if self._writer is None:
                    self._start_writer()

    def _start_writer(self) -> None:
        writer = IsolatedThread(target=self._write_backlog, daemon=True)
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
                self.connection.send_all(message)

    def _take_message(self) -> bytes | None:
        with self._lock:
            if self._dropped and self._backlog_bytes < MAX_BACKLOG_BYTES // 2:
                self._backlog.append(report := encode((Delivery.DROPPED, self._dropped)))
                self._backlog_bytes += len(report)
                self._dropped = 0
            if not self._backlog:
                self._writer = None
                return None
            self._backlog_bytes -= len(self._backlog[0])
            return self._backlog.popleft()

    def end(self, message: bytes) -> None:
        """Push the last message, unless the worker would then miss the report of a drop."""
        if not self._dropped:
            self.push(message)

    def wait_until_sent(self, deadline: float) -> None:
        """Wait until the backlog is empty, or until `deadline`."""
        if (writer := self._writer) is not None:
            writer.join(max(0, deadline - monotonic()))


class Relay:
    """The streams of one server."""

    def __init__(self) -> None:
        self._lock = Lock()
        """Orders the messages of all streams. Never held while calling the node."""
        self._streams: list[Stream] = []
        self._node: BlockingNode | None = None
        self._replay: deque[tuple[float, StreamEntry]] = deque()
        """The recent entries, each with the time of its arrival."""
        self._replay_bytes = 0
        self._expired: dict[bytes | int, StreamEntry] = {}
        """For each process, the last entry that has left `_replay`, without its payload."""
        self._latest: dict[bytes | int, StreamEntry] = {}
        """For each process, the last entry, without its payload."""

    def follow(self, node: BlockingNode) -> None:
        """Relay the broadcasts of `node`, which must not have started yet."""
        self._node = node
        internal_api.relay_broadcasts(node, self._on_entry)

    def subscribe(self, connection: Connection, topic: str, is_resuming: bool) -> None:
        """Respond to a `SUBSCRIBE` request, and stream the broadcasts of `topic`.

        A new worker gets its first positions as the response. Other workers get a replay.
        """
        # Other members send their broadcasts only to a node that has joined.
        shared_node()
        connection.begin_stream()
        stream = Stream(connection, topic)
        with self._lock:
            latest = () if is_resuming else self._latest.values()
            positions = [(each.process, max(each.sequence, each.first_owed - 1)) for each in latest]
            stream.push(encode((Status.RESULT, positions, [])))
            if is_resuming:
                entries = [*self._expired.values(), *(entry for _, entry in self._replay)]
                stream.push(b"".join(_encode(each) for each in entries if _concerns(each, stream)))
            self._streams.append(stream)

    def prune(self, connections: Container[Connection]) -> None:
        """Free the streams whose connections are not in `connections`, and the old entries."""
        with self._lock:
            self._streams = [each for each in self._streams if each.connection in connections]
            while self._replay and self._replay[0][0] < monotonic() - REPLAY_SECONDS:
                self._expire_entry()

    def drain(self) -> None:
        """End the streams, and give the workers time to read them. The node must have stopped."""
        origins = [] if self._node is None else internal_api.open_origins(self._node)
        positions = [(each.process, each.sequence) for each in self._latest.values()]
        for stream in self._streams:
            stream.end(encode((Delivery.END, positions, origins)))
        deadline = monotonic() + CLOSE_TIMEOUT_SECONDS
        for stream in self._streams:
            stream.wait_until_sent(deadline)

    def _on_entry(self, entry: StreamEntry) -> None:
        with self._lock:
            remember(self._latest, entry.process, entry._replace(payload=None))
            self._replay.append((monotonic(), entry))
            self._replay_bytes += _size_of(entry)
            while self._replay_bytes > MAX_REPLAY_BYTES:
                self._expire_entry()
            if streams := [each for each in self._streams if _concerns(entry, each)]:
                message = _encode(entry)
                for stream in streams:
                    stream.push(message)

    def _expire_entry(self) -> None:
        _, entry = self._replay.popleft()
        self._replay_bytes -= _size_of(entry)
        remember(self._expired, entry.process, entry._replace(payload=None))


def _concerns(entry: StreamEntry, stream: Stream) -> bool:
    return entry.payload is None or entry.topic == stream.topic


def _size_of(entry: StreamEntry) -> int:
    return ENTRY_OVERHEAD_BYTES + len(entry.payload or b"")


def _encode(entry: StreamEntry) -> bytes:
    process, epoch, sequence, first_owed, _, payload = entry
    return encode((Delivery.ENTRY, process, epoch, sequence, first_owed, payload))
