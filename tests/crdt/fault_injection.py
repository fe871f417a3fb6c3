"""Raises an exception at each line of a change, and checks the state that remains."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from coterie import crdt
from coterie.crdt import (
    Store,
)
from tests.crdt.cluster import new_store, pull
from tests.crdt.disk import Disk, load_store
from tests.crdt.examples import SCALE

PACKAGE_DIR = str(Path(crdt.__file__).resolve().parent)


class InjectedError(BaseException):
    """The injected exception. Like KeyboardInterrupt, it is not an `Exception`."""


MAX_STOPS_PER_LINE = SCALE
"""Maximum number of interruptions per source line: 1 by default, and 10 in `make long`."""


class FaultInjector:
    """A trace function that raises `InjectedError` after `after` lines of the package have run.

    Lines that have been interrupted often enough are skipped. If `second_after` is nonzero, a
    second exception is raised that many lines later, while the first is being handled.
    """

    def __init__(
        self, after: int, stopped: Counter[tuple[CodeType, int]], second_after: int = 0
    ) -> None:
        self.after = after
        self.stopped = stopped
        self.second_after = second_after
        self.passed = 0
        self.at = 0
        """The number of lines run when the interruption came, or 0 if the change completed."""

    def __call__(self, frame: FrameType, event: str, _: Any) -> Any:
        if event == "call" and not frame.f_code.co_filename.startswith(PACKAGE_DIR):
            return None
        if event == "line":
            self.passed += 1
            location = frame.f_code, frame.f_lineno
            if not self.at:
                if self.passed > self.after and self.stopped[location] < MAX_STOPS_PER_LINE:
                    self.stopped[location] += 1
                    self.at = self.passed
                    self.stop()
            elif self.second_after and self.passed == self.at + self.second_after:
                self.stop()
        return self

    def stop(self) -> None:
        """Interrupt the traced code."""
        raise InjectedError

    def during(self, change: Callable[[], object]) -> bool:
        """Run `change` under this tracer, and return whether it was interrupted."""
        before = sys.gettrace()
        sys.settrace(self)
        try:
            change()
        except InjectedError:
            return True
        finally:
            sys.settrace(before)
        return False


def every_line(second_after: int = 0, kind: type[Any] = FaultInjector) -> Iterator[Any]:
    """Yield tracers that interrupt at successive lines, until the change runs to completion."""
    after, stopped = 0, Counter[tuple[CodeType, int]]()
    while True:
        last = kind(after, stopped, second_after)
        yield last
        if not last.at:
            return
        after = last.at


def verify(store: Store, disk: Disk) -> None:
    """Assert that `store` is consistent, reloads from its records, and replicates completely."""
    store.check()
    disk.save(store)
    restarted = load_store(disk.read(len(disk.transactions)), "reborn")
    assert (restarted.digest(), restarted.context) == (store.digest(), store.context)
    peer = new_store("peer")
    pull(store, peer)
    assert (peer.digest(), peer.log) == (store.digest(), store.log)
