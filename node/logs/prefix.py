"""Prefixes a node's log messages with "coterie:" if the log format omits logger names."""

import logging
import os

log = logging.getLogger("coterie")

PACKAGE_DIRECTORY = os.path.dirname(os.path.dirname(__file__))
"""Only records from this directory are prefixed, not those that the application logs."""


class PrefixFilter(logging.Filter):
    """Adds the package name to each message if the log format does not show it."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Prefix the message if necessary. No record is rejected."""
        if (
            record.pathname.startswith(PACKAGE_DIRECTORY)
            and not log.handlers
            and format_omits_logger_name()
        ):
            record.msg = f"coterie: {record.msg}"
        return True


def format_omits_logger_name() -> bool:
    """Return whether any root handler omits the logger name. Python's fallback handler does too."""
    formatters = [handler.formatter for handler in logging.root.handlers]
    formats = [getattr(formatter, "_fmt", None) or "" for formatter in formatters]
    return not (formats and all("(name)" in text or "{name" in text for text in formats))


PREFIX_FILTER = PrefixFilter()
"""The installed filter. The agent removes it, because its entire log is about coterie."""

log.addFilter(PREFIX_FILTER)
