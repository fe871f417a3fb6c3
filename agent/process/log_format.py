"""The forms in which an agent writes its log: a line of text for each event, or a line of JSON."""

from __future__ import annotations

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

from coterie.node.log_events import OTHER, event_of

EVENTS_KEPT = 200
"""The latest events that an agent keeps, for `coterie doctor` and `debug`."""


LENGTH = 1000
"""The characters that are kept of a message, and of each value in it."""

PLACES = 32
"""The frames that are kept of an exception, the innermost ones."""


class TextFormat(logging.Formatter):
    """The time in UTC, the level and the sentence."""

    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"
    converter = staticmethod(time.gmtime)

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")


class JsonFormat(TextFormat):
    """An object with the same, the name of the event, and each value in the sentence by its name.
    `exception` has the traceback, if there is one.
    """

    def format(self, record: logging.LogRecord) -> str:
        """One line."""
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


FORMATS = {"text": TextFormat, "json": JsonFormat}
"""The values of the setting `log_format`."""


class Past(NamedTuple):
    """An event that was logged."""

    time: float
    level: int
    event: str
    message: str
    values: Mapping[str, Any]
    error: str
    """The type of the exception, if there was one. The exception itself would keep all that its
    frames held."""
    places: tuple[str, ...]
    """Where it was raised, from the outside in."""


class RecentEvents(logging.Handler):
    """Keeps the latest events of the log, and not all of a long one."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()
        """The events since the start, by their level."""
        self._kept: deque[Past] = deque(maxlen=EVENTS_KEPT)

    def emit(self, record: logging.LogRecord) -> None:
        """An event was logged, in any thread. Where its words do not fit its values, by a mistake
        in another library, nothing is raised.
        """
        self.counts[record.levelname] += 1
        try:
            message, (event, values) = record.getMessage(), event_of(record)
        except Exception:  # noqa: BLE001  # whatever `__str__` of a value raises
            message, event, values = str(record.msg), OTHER, {}
        kind, _, trace = record.exc_info or (None, None, None)
        self._kept.append(
            Past(
                record.created,
                record.levelno,
                event,
                short(message),
                {key: short(each) for key, each in values.items()},
                "" if kind is None else kind.__name__,
                tuple([place(frame, line) for frame, line in walk_tb(trace)][-PLACES:]),
            )
        )

    def since(self, moment: float, level: int = logging.INFO) -> list[Past]:
        """Those after a moment of the system's clock, of this level or a higher one."""
        return [past for past in list(self._kept) if past.time >= moment and past.level >= level]


RECENT = RecentEvents()
"""Those of this process: an agent has one log."""


def short(value: Any) -> Any:
    """A value, of which a long text is cut."""
    return value[:LENGTH] if isinstance(value, str) else value


def place(frame: FrameType, line: int) -> str:
    """Where a frame is: the end of the file's path, which is the same on all machines."""
    code = frame.f_code
    return f"{'/'.join(Path(code.co_filename).parts[-3:])}:{line} {code.co_qualname}"
