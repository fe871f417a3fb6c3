"""Makes a process a worker of a queue when it asks for a job, and retires it when it stops asking.

A worker has a presence entry, which gives it a share. It also renews a record of the queue's name.
Without that record, a queue would look like any other map just when its last worker has gone.
"""

from collections.abc import Callable

from coterie.gossip.timing import SECOND

from .context import RETRY_INTERVAL_NS, QueueContext, Tasks

TOPIC_PREFIX = "\0work "
"""Begins the presence topic of a queue. An entry is a worker's replica, with the queue's name."""

MIN_IDLE_LIMIT_NS = 5 * SECOND
"""A process that asks for no job for this long, and for the jobs' timeout, stops being a worker."""

NAME_TTL_S = 30 * 24 * 3600.0
"""How long a queue stays listed without a worker."""

NAME_RENEWAL_NS = 24 * 3600 * SECOND


class Enrollment:
    """This process's membership among the workers of the queue `name`.

    Args:
        on_retired: Called with the time when the process has stopped being a worker.
    """

    def __init__(
        self,
        context: QueueContext,
        name: str,
        queue_id: str,
        tasks: Tasks,
        on_retired: Callable[[int], None],
    ) -> None:
        self._context = context
        self._name = name
        self._topic = TOPIC_PREFIX + queue_id
        self._tasks = tasks
        self._on_retired = on_retired
        self._timers = context.shared.timers.scope(Enrollment)
        self._presence_key: str | None = None
        self._retires_at = 0
        self.has_new_workers = False
        """Whether `workers` may have a new result. The caller resets it."""
        context.presences.follow(self._topic, self._on_workers_changed)

    @property
    def is_worker(self) -> bool:
        return self._presence_key is not None

    def workers(self) -> set[str]:
        """Return the replicas of all workers."""
        others = self._context.presences.entries(self._topic)
        return {self._context.store.replica, *map(str, others)}

    def extend(self, timeout: int, now: int) -> None:
        """Record that a task has asked for a job that may run for `timeout`."""
        self._retires_at = max(self._retires_at, now + max(timeout, MIN_IDLE_LIMIT_NS))

    def join(self, now: int) -> None:
        """Become a worker."""
        context = self._context
        self._timers.set((self._name, "retire"), self._retires_at, self._retire_if_idle)
        self._timers.set((self._name, "name"), now, self._record_name)
        self.has_new_workers = True
        context.shared.work.add("jobs")
        self._presence_key = context.presences.add(
            self._topic, context.store.replica, self._name, ignore_limits=True
        )

    def _on_workers_changed(self, _entry: bytes) -> None:
        if self.is_worker:
            self.has_new_workers = True
            self._context.shared.work.add("jobs")

    def _record_name(self, now: int) -> None:
        maps = self._context.maps
        if maps.is_leaving or not self.is_worker:
            return
        if maps.may_write:
            self._context.names.put_essential(self._name, None, ttl=NAME_TTL_S)
        delay = NAME_RENEWAL_NS if maps.may_write else RETRY_INTERVAL_NS
        self._timers.set((self._name, "name"), now + delay, self._record_name)

    def _retire_if_idle(self, now: int) -> None:
        if now >= self._retires_at and self._tasks.has_waiters():
            # A task whose event loop is blocked also seems to wait, so the task must ask again.
            self._tasks.wake_one()
            self._retires_at = now + MIN_IDLE_LIMIT_NS
        if now < self._retires_at or not self._context.maps.may_write:
            retry_at = max(self._retires_at, now + RETRY_INTERVAL_NS)
            self._timers.set((self._name, "retire"), retry_at, self._retire_if_idle)
        elif (key := self._presence_key) is not None:
            self._presence_key = None
            self._context.presences.withdraw(key)
            self._on_retired(now)
