"""Opens the workers of a node, and waits for their queues."""

from datetime import timedelta

import trio

from coterie.crdt import LWWMap
from coterie.gossip.work.context import Terms
from coterie.gossip.work.draining import Drain
from coterie.gossip.work.failure_records import FAILED_SUFFIX
from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.configuration.durations import check_timeout
from coterie.node.context import POLL_SECONDS, NodeContext
from coterie.node.data.typed_values import Converter
from coterie.node.errors import CallTimeout, NodeError, NotAQueueError
from coterie.node.work.jobs import JobReader, Worker, to_ns
from coterie.node.work.paced_jobs import Pace, PacedJobReader
from coterie.node.work.pacing import Pacer

REMOVAL_TIMEOUT_SECONDS = 1.0
"""How long a leave waits for the removal of the jobs that are done. Any others will run again."""

REMOVAL_POLL_SECONDS = 0.01


@uninterrupted
class Workers:
    """The workers of one run of a node, by the name of their map."""

    def __init__(self, node: NodeContext, pacer: Pacer) -> None:
        self._node = node
        self._pacer = pacer
        self._workers: dict[str, Worker] = {}

    def open(
        self,
        name: str,
        timeout: float | timedelta,
        attempts: int,
        converter: Converter | None,
        pace: Pace | None,
    ) -> JobReader:
        """Return a new subscription, as described in `Node.work`."""
        if (seconds := check_timeout(timeout)) <= 0:
            raise ValueError(f"timeout must be a positive number of seconds, got {timeout!r}")
        if type(attempts) is not int or attempts < 1:
            raise ValueError(f"attempts must be a positive integer, got {attempts!r}")
        peer = self._node.active_peer()
        if peer.components.observer.is_active:
            raise NodeError(
                f"cannot work on the jobs in {name!r}",
                why="this node is an observer, which takes no work",
                remedy="start the node without `observer`",
            )
        self._check_queue(name)
        # This raises if the name has another type.
        peer.store.open(name + FAILED_SUFFIX, LWWMap)
        subscribers = self._node.subscribers
        if name not in self._workers:
            subscribers.follow_store(peer.components.work_queues)
            self._workers[name] = Worker(self._node, name)
        arguments = (
            self._workers[name],
            Terms(to_ns(seconds), attempts, pace is not None),
            converter,
        )
        if pace is None:
            return subscribers.add(JobReader(*arguments))
        return subscribers.add(PacedJobReader(*arguments, pace, self._pacer))

    async def wait_drained(self, name: str, seconds: float) -> None:
        """Wait as described in `Node.wait_drained`."""
        await trio.lowlevel.checkpoint()
        deadline = trio.current_time() + seconds
        peer = self._node.active_peer()
        drain = Drain(name, peer.store, peer.components.membership, peer.components.replication)
        while not self._node.apply(self._poll_drained, name, drain):
            if trio.current_time() >= deadline:
                raise CallTimeout(f"the queue {name!r} was not drained within {seconds} s")
            await trio.sleep_until(min(deadline, trio.current_time() + POLL_SECONDS))

    def _poll_drained(self, name: str, drain: Drain) -> bool:
        peer = self._node.active_peer()
        if peer.lacks_initial_data or not peer.store.has_data():
            return False
        self._check_queue(name)
        return drain.poll(self._node.now())

    def _check_queue(self, name: str) -> None:
        """Raise if `name` belongs to a sharded map, or to a value of another type."""
        peer = self._node.active_peer()
        peer.store.open(name, LWWMap)
        if name in peer.components.shard_names.by_prefix.values():
            raise NotAQueueError(
                f"cannot use {name!r} as a queue",
                why="it is a sharded map, whose entries the workers do not see",
                remedy="put the jobs into `node.map(…)`, under another name",
            )

    async def wait_for_removals(self) -> None:
        """Wait briefly until the jobs that are done have been removed."""
        completions = self._node.started_peer().components.work_queues.completions
        self._node.apply(completions.remove_deferred)
        with trio.move_on_after(REMOVAL_TIMEOUT_SECONDS):
            while completions.is_waiting:  # noqa: ASYNC110  # the peer's timer signals no event
                await trio.sleep(REMOVAL_POLL_SECONDS)
