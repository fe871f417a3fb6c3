"""Logs what a hosted node says, in a thread that holds no lock of the node.

A handler of the program may be busy with a value of the node: `log.info("%s", node.set("online"))`
reads it while the handler is locked. If the node's thread waited for that handler then, each would
wait for the other for ever. A handler that blocks does not stop the node either.

A handler that fails, as when a log server is away, stops no node and no other handler.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread, local
from traceback import walk_tb

from coterie.node.log_prefix import log
from coterie.node.node_lock import is_any_lock_held


class LogThread(logging.Filter):
    """Hands the records of marked threads to a thread of its own, in their order; and those of
    threads that keep a node from working.
    """

    def __init__(self) -> None:
        super().__init__()
        self._marked = local()
        self._forget()

    def _forget(self) -> None:
        self._records: SimpleQueue[logging.LogRecord | Event] = SimpleQueue()
        self._thread: Thread | None = None

    def register_current_thread(self) -> None:
        """From now on, the records of this thread are logged by the other one."""
        self._marked.here = True
        if self._thread is None:
            self._thread = Thread(target=self._run, name="coterie log", daemon=True)
            self._thread.start()

    def filter(self, record: logging.LogRecord) -> bool:
        """Log a record, here or in the other thread. False: then `logging` does not, too."""
        if getattr(self._marked, "here", False) or is_any_lock_held():
            self._records.put(record)
        else:
            self._log(record)
        return False

    def _run(self) -> None:
        while True:
            record = self._records.get()
            if isinstance(record, Event):
                record.set()
            else:
                with suppress(SystemExit):  # it would end this thread, and not the program
                    self._log(record)

    def _log(self, record: logging.LogRecord) -> None:
        later = logging.Filterer()
        later.filters = log.filters[log.filters.index(self) + 1 :]
        try:
            passed: object = later.filter(record)
        except Exception:  # noqa: BLE001  # a filter of the program
            logging.Handler().handleError(record)
            passed = True
        if passed:
            call_handlers(passed if isinstance(passed, logging.LogRecord) else record)

    def flush(self, timeout: float) -> None:
        """Return when all records so far are logged, or after so many seconds."""
        if self._thread is not None:
            done = Event()
            self._records.put(done)
            done.wait(timeout)


def call_handlers(record: logging.LogRecord) -> None:
    """Do what `logging` does with a record, and go on after a handler that fails: the error is
    printed, as those that handlers catch themselves.
    """
    try:
        log.callHandlers(record)  # not the handlers one by one: tools put a function in its place
    except Exception as error:  # noqa: BLE001  # a handler of the program
        callers = [id(frame.f_locals.get("self")) for frame, _ in walk_tb(error.__traceback__)]
        rest = _handlers()
        failed = next((handler for handler in rest if id(handler) in callers), logging.Handler())
        _tell_failure(failed, record)
        for handler in rest:
            if record.levelno >= handler.level:
                try:
                    handler.handle(record)
                except Exception:  # noqa: BLE001
                    _tell_failure(handler, record)


def _handlers() -> Iterator[logging.Handler]:
    """Those that get the records of a node, in the order in which `logging` calls them."""
    logger: logging.Logger | None = log
    while logger is not None:
        yield from list(logger.handlers)
        logger = logger.parent if logger.propagate else None


def _tell_failure(handler: logging.Handler, record: logging.LogRecord) -> None:
    with suppress(Exception):  # a program may have another function for this, which fails too
        handler.handleError(record)


log_thread = LogThread()
log.addFilter(log_thread)
os.register_at_fork(after_in_child=log_thread._forget)
