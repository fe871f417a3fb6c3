"""`node.work(name, pace=…)`: hands out each job at its turn, and postpones the others.

The key of a job comes from the application, and its turn from another member. Neither can be had
while the node's lock is held, so the caller first takes a job as usual, and then passes a `Gate`.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import trio

from coterie.crdt import CrdtError
from coterie.crdt.core.values import element_to_key
from coterie.gossip.work.context import Terms
from coterie.node.configuration.durations import check_timeout
from coterie.node.data.subscriptions import (
    NO_ITEM,
    NoItem,
    ended_error,
    no_item_error,
    wait_seconds,
)
from coterie.node.data.typed_values import Converter
from coterie.node.errors import NodeClosed, NodeError
from coterie.node.work.jobs import Job, JobReader, Worker, delay_to_ns
from coterie.node.work.pacing import Pacer, check_distance

Gate = Callable[[], Awaitable[bool]]
"""Runs in the node's thread. It returns True at the job's turn, or postpones the job."""


class Pace(NamedTuple):
    """The arguments `pace` and `pace_by` of `Node.work`."""

    seconds: float
    key_of: Callable[[Job], Any]

    @classmethod
    def of(
        cls, name: str, pace: float | timedelta | None, pace_by: Callable[[Job], Any] | None
    ) -> Pace | None:
        if pace_by is not None and (pace is None or not callable(pace_by)):
            raise TypeError("pace_by must be a function of the job, and needs pace=SECONDS")
        if pace is None:
            return None
        return cls(check_distance("pace", pace), pace_by or (lambda _: name))


class PacedJobReader[V = Any](JobReader[V]):
    """A subscription whose jobs start at their turns."""

    def __init__(
        self, worker: Worker, terms: Terms, converter: Converter | None, pace: Pace, pacer: Pacer
    ) -> None:
        super().__init__(worker, terms, converter)
        self._pace = pace
        self._pacer = pacer

    async def __anext__(self) -> Job[V]:
        return await self._next(None)

    async def get(self, timeout: float | timedelta | None = None) -> Job[V]:
        """Wait for the next job and return it. Waiting for the job's turn can add a second."""
        try:
            return await self._next(wait_seconds(timeout))
        except StopAsyncIteration:
            raise ended_error() from None

    async def _next(self, timeout: float | None) -> Job[V]:
        deadline = trio.current_time() + check_timeout(timeout)
        while True:
            job: Job[V] | NoItem = NO_ITEM
            with trio.move_on_at(deadline):
                job = await super().__anext__()
            if job is NO_ITEM and (job := self._take_at_deadline()) is NO_ITEM:
                raise no_item_error(timeout)
            with self.gate(job) as gate:
                if await gate():
                    return job
            if trio.current_time() > deadline:
                raise no_item_error(timeout)

    @contextmanager
    def gate(self, job: Job[V]) -> Iterator[Gate]:
        """Yield the gate of `job`, and give the job back if the block raises. Hold no lock.

        If the job has no key, it fails, and the caller gets the error as if from the loop's body.
        """
        try:
            key = element_to_key(self._pace.key_of(job))
        except Exception as error:
            job.fail(error)
            raise
        try:
            yield partial(self._wait_for_turn, job, key)
        except NodeClosed:
            # The loop ends when the node leaves.
            self._closed = True
        except BaseException:
            with suppress(NodeError, CrdtError):
                job.postpone(0)
            raise

    async def _wait_for_turn(self, job: Job[V], key: bytes) -> bool:
        worker, attempt, seconds = self._worker, job._attempt, self._pace.seconds
        queue = worker.queue
        delay = await self._pacer.wait_or_book(
            key, seconds, queue.name, has_appointment=attempt.has_appointment
        )
        if delay is None and not self._closed and worker.start_turn(attempt, self._terms.timeout):
            return True
        # The appointments of deleted jobs stay booked, but no job need wait for more than all jobs.
        longest = seconds * (queue.count_jobs() + 1)
        duration = delay_to_ns(delay % longest if delay and longest else 0)
        worker.end(job, lambda *_: queue.postpone(attempt, duration, is_appointment=True))
        return False
