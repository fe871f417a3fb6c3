"""The agent's log formats (text and JSON), and an in-memory buffer of recent log events."""

import json
import logging
import sys
import time
from collections import Counter, deque
from collections.abc import Mapping
from pathlib import Path
from traceback import walk_tb
from types import FrameType
from typing import Any, NamedTuple

from coterie.node.logs.events import OTHER, event_of

MAX_RECENT_EVENTS = 200
"""The number of recent events that an agent retains for `coterie doctor` and `coterie debug`."""


MAX_STRING_LENGTH = 1000
"""Maximum length of a retained message, and of each of its field values."""

MAX_STACK_FRAMES = 32
"""Maximum number of frames retained for an exception. The innermost frames are kept."""


class TextFormatter(logging.Formatter):
    """Formats a record as the UTC time, the level and the message."""

    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"
    converter = staticmethod(time.gmtime)

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")


class JsonFormatter(TextFormatter):
    """Formats a record as one line of JSON.

    The object has the time, level and message, the event name, and a field for each value in the
    message. If there is a traceback, it is in `exception`.
    """

    def format(self, record: logging.LogRecord) -> str:
        event, values = event_of(record)
        content: dict[str, Any] = {
            "time": self.formatTime(record),
            "level": record.levelname,
            "event": event,
            "message": record.getMessage(),
            **values,
        }
        if record.exc_info:
            content["exception"] = self.formatException(record.exc_info)
        encoding = getattr(sys.__stderr__, "encoding", "") or ""
        return json.dumps(content, ensure_ascii=encoding.lower() not in ("utf-8", "utf8"))


FORMATTERS = {"text": TextFormatter, "json": JsonFormatter}
"""The formatter for each value of the `log_format` setting."""


class LoggedEvent(NamedTuple):
    """A summary of a log record."""

    time: float
    level: int
    event: str
    message: str
    values: Mapping[str, Any]
    error: str
    """The name of the exception type, if any. Retaining the exception itself would keep all objects
    in its frames alive.
    """
    stack: tuple[str, ...]
    """The frames of the traceback, outermost first."""


class RecentEvents(logging.Handler):
    """A log handler that retains the most recent events, with long strings truncated."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()
        """The number of events since startup, by level."""
        self._events: deque[LoggedEvent] = deque(maxlen=MAX_RECENT_EVENTS)

    def emit(self, record: logging.LogRecord) -> None:
        """Store `record`. This may be called from any thread.

        This does not raise if another library logs arguments that do not match its format string.
        """
        self.counts[record.levelname] += 1
        try:
            message = record.getMessage()
            event, values = event_of(record)
        # An argument's `__str__` may raise any exception.
        except Exception:  # noqa: BLE001
            message = str(record.msg)
            event = OTHER
            values = {}
        kind, _, trace = record.exc_info or (None, None, None)
        frames = [describe_frame(frame, line) for frame, line in walk_tb(trace)]
        logged = LoggedEvent(
            record.created,
            record.levelno,
            event,
            truncate(message),
            {key: truncate(value) for key, value in values.items()},
            "" if kind is None else kind.__name__,
            tuple(frames[-MAX_STACK_FRAMES:]),
        )
        self._events.append(logged)

    def since(self, timestamp: float, level: int = logging.INFO) -> list[LoggedEvent]:
        """Return the events at or after the Unix time `timestamp` that have at least `level`."""
        return [
            logged
            for logged in list(self._events)
            if logged.time >= timestamp and logged.level >= level
        ]


RECENT_EVENTS = RecentEvents()
"""The recent events of this process. A process runs only one agent."""


def truncate(value: Any) -> Any:
    return value[:MAX_STRING_LENGTH] if isinstance(value, str) else value


def describe_frame(frame: FrameType, line: int) -> str:
    """Return a frame's location, using only the end of the path so it is the same on all hosts."""
    code = frame.f_code
    return f"{'/'.join(Path(code.co_filename).parts[-3:])}:{line} {code.co_qualname}"
