"""The log of a node within a program, where nothing else may tell which part of that speaks."""

from __future__ import annotations

import logging
import os

log = logging.getLogger("coterie")

FOLDER = os.path.dirname(__file__)
"""Where the lines of a node come from. What a program itself writes under this name stays."""


class Names(logging.Filter):
    """Has each line begin with the name of this package, where the form of the log has no names."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Every record passes."""
        if record.pathname.startswith(FOLDER) and not log.handlers and is_nameless():
            record.msg = f"coterie: {record.msg}"
        return True


def is_nameless() -> bool:
    """Whether there is a handler of the program that does not show the names of loggers. Without
    any, Python shows the message alone.
    """
    forms = [getattr(each.formatter, "_fmt", None) or "" for each in logging.root.handlers]
    return not (forms and all("(name)" in form or "{name" in form for form in forms))


NAMES = Names()
"""An agent removes it: all of its log is about coterie."""

log.addFilter(NAMES)
