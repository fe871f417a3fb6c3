"""Blocks a simulated program in virtual time, unless a real thread may be about to wake it.

Virtual time passes instantly, but a real thread needs real time. A program that waits a second for
the result of a thread would therefore always time out. So the wait first holds the virtual clock
for as long as a thread or a job is busy.

A thread can also look busy forever, for example if it blocks on a socket. If every wait held the
clock for it, a run with a thousand waits would take hours. Each thread and job therefore has a
budget of real time, which all fruitless waits share.
"""

import math
import threading
from time import monotonic
from weakref import WeakKeyDictionary

import trio

from coterie.sim.app.threads import REAL_POLL_SECONDS, family_of, is_busy, real_jobs
from coterie.sim.app.worker_threads import MAX_BLOCKED_SECONDS
from coterie.sim.app.world import thread_state

VIRTUAL_POLL_SECONDS = 0.05

MAX_RESULT_SECONDS = 60.0
"""The largest budget of a thread that a program has started."""

_spent_seconds: WeakKeyDictionary[object, float] = WeakKeyDictionary()
"""How much of its budget each thread or job has spent. One that becomes idle starts anew."""


class Waiter:
    """The lock on which `Condition.wait` blocks in a blocking program.

    Args:
        waits_for_threads: Whether the wait may be for the result of a real thread.
    """

    def __init__(self, *, waits_for_threads: bool) -> None:
        self._waits_for_threads = waits_for_threads
        self._lock = threading.Lock()
        self.release = self._lock.release

    def acquire(self, blocking: bool = True, timeout: float = math.inf) -> bool:
        """Take the lock, or return False after `timeout` virtual seconds."""
        timeout = float(timeout) if blocking else 0
        if self._lock.locked() and self._waits_for_threads:
            self._wait_in_real_time(timeout)
        self._wait_in_virtual_time(timeout)
        return self._lock.acquire(blocking=False)

    def _wait_in_real_time(self, timeout: float) -> None:
        """Hold the virtual clock until the lock is released, or no busy thread has any budget."""
        start = monotonic()
        while True:
            waited = monotonic() - start
            budgets = _budgets_of_busy_workers(timeout)
            spent = {worker: _spent_seconds.get(worker, 0) + waited for worker in budgets}
            may_deliver = any(spent[worker] < budget for worker, budget in budgets.items())
            if waited >= timeout or not may_deliver:
                _spent_seconds.clear()
                _spent_seconds.update(spent)
                return
            if self._lock.acquire(timeout=REAL_POLL_SECONDS):
                self._lock.release()
                return

    def _wait_in_virtual_time(self, timeout: float) -> None:
        assert thread_state.wait is not None
        deadline = trio.current_time() + timeout
        remaining = math.inf
        while self._lock.locked() and remaining > VIRTUAL_POLL_SECONDS:
            remaining = max(0.0, deadline - trio.current_time())
            thread_state.wait(min(remaining, VIRTUAL_POLL_SECONDS))


def _budgets_of_busy_workers(timeout: float) -> dict[object, float]:
    """Return the unfinished jobs and the busy threads, each with its budget for a wait.

    A program that waits with a long `timeout` expects its own threads to take long. Those threads
    count by family, because a timer that starts the next timer would otherwise renew its budget.
    """
    own_budget = max(MAX_BLOCKED_SECONDS, min(timeout, MAX_RESULT_SECONDS))
    budgets: dict[object, float] = {job: MAX_BLOCKED_SECONDS for job in real_jobs if not job.done()}
    for thread in threading.enumerate():
        family = family_of(thread)
        budget = MAX_BLOCKED_SECONDS if family is None else own_budget
        if is_busy(thread, within=budget):
            budgets[family or thread] = budget
    return budgets
