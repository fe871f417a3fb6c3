"""The standard error of an agent. A thread writes it, so nothing else waits for whoever reads it.

A pipe that nobody reads, and a terminal in which Ctrl-S was pressed, make a write wait. In the
event loop that would stop the whole member at its next log line, and the others would declare it
failed.
"""

from __future__ import annotations

import io
import logging
import os
import select
import threading

from coterie.agent.process.log_format import JsonFormat, TextFormat
from coterie.node.log_events import log_event

MISSING = "%d log lines are missing here: nobody read them"

SIZE_MAX = 1_000_000
"""Characters that wait to be written; what comes beyond them is counted and dropped."""


class LogStream(io.TextIOBase):
    """A text stream on a file descriptor. `write` returns at once, from any thread."""

    def __init__(
        self, descriptor: int, encoding: str = "utf-8", form: TextFormat | None = None
    ) -> None:
        """`form` makes the line that tells of missing ones."""
        self._descriptor = descriptor
        self._encoding = encoding
        self._form = form or TextFormat()
        self._changed = threading.Condition()
        self._waiting: list[str] = []
        self._size = 0
        self._full = False
        self._dropped = 0
        """Lines that came while the queue was full. They belong after those that wait."""
        self._busy = False
        self._missing = 0
        """Lines that could not be written and were not reported yet. Only the thread uses it."""
        threading.Thread(target=self._work, name="log", daemon=True).start()

    def write(self, text: str, /) -> int:
        """Queue a text, or count its lines when the queue is full."""
        with self._changed:
            self._full = self._full or self._size + len(text) > SIZE_MAX
            if self._full:
                self._dropped += text.count("\n")
            else:
                self._waiting.append(text)
                self._size += len(text)
            self._changed.notify_all()
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """The descriptor that the thread writes to."""
        return self._descriptor

    def drain(self, seconds: float) -> bool:
        """Wait until everything is written, for so many seconds at most; whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._waiting and not self._busy, seconds)

    def _work(self) -> None:
        while True:
            with self._changed:
                self._busy = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._waiting or self._full)
                texts, dropped = self._waiting, self._dropped
                self._waiting, self._size, self._dropped, self._full = [], 0, 0, False
                self._busy = True
            for text in texts:
                if not (self._report() and self._write(text)):
                    self._missing += text.count("\n")
            self._missing += dropped
            self._report()

    def _report(self) -> bool:
        """Write how many lines are missing here; False when that cannot be written either."""
        if self._missing:
            values = {"levelname": "WARNING", "msg": MISSING, "args": (self._missing,)}
            values |= log_event("log.gap", "count")
            if not self._write(self._form.format(logging.makeLogRecord(values)) + "\n"):
                return False
            self._missing = 0
        return True

    def _write(self, text: str) -> bool:
        """Write a text, however long that takes; False when it is refused (a full disk, a closed
        terminal).
        """
        data = text.encode(self._encoding, "backslashreplace")
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process that shares the pipe made it non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


class PrintedLines(io.TextIOBase):
    """Stands for stderr where the log is JSON: what is printed there, past the log, becomes an
    object for each line too.
    """

    def __init__(self, stream: LogStream, form: JsonFormat) -> None:
        self._stream = stream
        self._form = form
        self._begun = ""
        self._lock = threading.Lock()

    def write(self, text: str, /) -> int:
        """Queue the lines that are complete."""
        with self._lock:
            *lines, self._begun = (self._begun + text).split("\n")
        for line in filter(str.strip, lines):
            values = {"levelname": "ERROR", "msg": "%s", "args": (line,)}
            self._stream.write(self._form.format(logging.makeLogRecord(values)) + "\n")
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stream.fileno()

    def drain(self, seconds: float) -> bool:
        return self._stream.drain(seconds)
