"""A non-blocking replacement for the agent's standard error.

A write to stderr blocks if it goes to a pipe that is not being read, or to a terminal that was
paused with Ctrl-S. In the event loop, that would freeze the member at its next log line, and the
other members would declare it failed. A background thread therefore does the writing.
"""

import io
import logging
import select
import threading

from coterie.agent.process.log_format import JsonFormatter, TextFormatter
from coterie.node.concurrency.threads import IsolatedThread
from coterie.node.logs.events import log_event
from coterie.node.platform import write_output

GAP_MESSAGE = "%d log lines were dropped because stderr was not writable"

MAX_QUEUED_CHARS = 1_000_000
"""Maximum amount of queued text. Further lines are dropped and counted."""


class LogStream(io.TextIOBase):
    """A text stream on a file descriptor. `write` is thread-safe and never blocks."""

    def __init__(
        self, descriptor: int, encoding: str = "utf-8", formatter: TextFormatter | None = None
    ) -> None:
        """Start the writer thread. `formatter` formats the warning about dropped lines."""
        self._descriptor = descriptor
        self._encoding = encoding
        self._formatter = formatter or TextFormatter()
        self._changed = threading.Condition()
        self._queue: list[str] = []
        self._size = 0
        self._is_full = False
        self._dropped = 0
        """The number of lines dropped while the queue was full. They follow the queued lines."""
        self._is_writing = False
        self._unreported = 0
        """The number of lost lines that are not reported yet. Only the writer thread uses it."""
        IsolatedThread(target=self._run_writer, name="log", daemon=True).start()

    def write(self, text: str, /) -> int:
        """Queue `text`. If the queue is full, drop the text and count its lines."""
        with self._changed:
            self._is_full = self._is_full or self._size + len(text) > MAX_QUEUED_CHARS
            if self._is_full:
                self._dropped += text.count("\n")
            else:
                self._queue.append(text)
                self._size += len(text)
            self._changed.notify_all()
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def drain(self, seconds: float) -> bool:
        """Wait up to `seconds` for all queued text to be written, and return whether it was."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._queue and not self._is_writing, seconds)

    def _run_writer(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._queue or self._is_full)
                texts = self._queue
                dropped = self._dropped
                self._queue = []
                self._size = 0
                self._dropped = 0
                self._is_full = False
                self._is_writing = True
            for text in texts:
                if not (self._report_gap() and self._write(text)):
                    self._unreported += text.count("\n")
            self._unreported += dropped
            self._report_gap()

    def _report_gap(self) -> bool:
        """Write a warning about any lost lines, and return False if that write fails too."""
        if self._unreported:
            values = {"levelname": "WARNING", "msg": GAP_MESSAGE, "args": (self._unreported,)}
            values |= log_event("log.gap", "count")
            if not self._write(self._formatter.format(logging.makeLogRecord(values)) + "\n"):
                return False
            self._unreported = 0
        return True

    def _write(self, text: str) -> bool:
        """Write `text`, blocking as long as necessary.

        Return False if the write fails, for example because of a full disk or a closed terminal.
        """
        data = text.encode(self._encoding, "backslashreplace")
        while data:
            try:
                data = data[write_output(self._descriptor, data) :]
            except BlockingIOError:
                # Another process that shares the pipe has made it non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


class JsonStderr(io.TextIOBase):
    """Replaces `sys.stderr` when the log format is JSON.

    Each line that is printed directly, bypassing `logging`, is wrapped in a JSON object too.
    """

    def __init__(self, stream: LogStream, formatter: JsonFormatter) -> None:
        self._stream = stream
        self._formatter = formatter
        self._partial_line = ""
        self._lock = threading.Lock()

    def write(self, text: str, /) -> int:
        """Queue each complete line of `text`, and buffer the remainder."""
        with self._lock:
            *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in filter(str.strip, lines):
            values = {"levelname": "ERROR", "msg": "%s", "args": (line,)}
            self._stream.write(self._formatter.format(logging.makeLogRecord(values)) + "\n")
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stream.fileno()

    def drain(self, seconds: float) -> bool:
        return self._stream.drain(seconds)
