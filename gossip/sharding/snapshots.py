"""The requests with which a member backs up and restores shards.

A backup fetches the state of a complete replica, including its causal context, into a scratch
`Shard`. A restore merges this snapshot into the replicas like the state of any other replica, so a
write that they have already seen stays deleted, even after its tombstone has been purged.

`node/backup/sharded_backup.py` and `sharded_restore.py` decide which requests to send.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.codec import encode
from coterie.crdt.core.fragment import Fragment
from coterie.crdt.types.shard import Shard
from coterie.gossip.peer_context import PeerContext

from .comparison import COMPLETE, HAS_ALL, ComparisonResponse, parse_comparison
from .replicas import ShardReplicas
from .requests import Parser, RequestType, ShardRequests
from .transfers import MAX_TRANSFER_NS, ShardParts, encode_parts, parse_fetched, rpc_timeout
from .write_messages import parse_confirmation

type Callback[T] = Callable[[T | None], None]
"""Receives the result of a request, or None if the member did not respond."""

UNSEEN_SUMMARY = encode(Shard.KIND, Fragment({}, CausalContext([("backup", 1, 1)])))
"""A causal context that no replica covers. A replica responds to it with its own context."""

EMPTY_LEAF = encode(Shard.KIND, Fragment({}))


class ReplicaState(NamedTuple):
    """How a member's replica relates to a snapshot."""

    is_complete: bool
    seen: CausalContext | None
    """The replica's causal context, or None if the replica has all of the snapshot."""


class SnapshotRequests:
    """Sends the requests of backups and restores. The recipient may be this member."""

    def __init__(
        self, shared: PeerContext, replicas: ShardReplicas, requests: ShardRequests
    ) -> None:
        self._membership = shared.membership
        self._replicas = replicas
        self._requests = requests

    def compare(
        self,
        name: str,
        summaries: Mapping[int, bytes],
        on_done: Callback[dict[int, ReplicaState]],
        now: int,
    ) -> None:
        """Compare the replicas of the member `name` with the contexts in `summaries`, by shard."""
        is_local = name == self._membership.me.name

        def to_states(response: ComparisonResponse) -> dict[int, ReplicaState]:
            return {
                shard_id: ReplicaState(
                    # As for reads, an unverified replica counts only on its own member.
                    self._replicas.is_complete(shard_id) if is_local else bool(flags & COMPLETE),
                    None if flags & HAS_ALL else seen,
                )
                for shard_id, (flags, seen) in zip(summaries, response.reports, strict=True)
            }

        request = [RequestType.COMPARE_CONTEXTS, list(summaries), list(summaries.values())]
        parse = partial(parse_comparison, [None] * len(summaries))
        self._send(name, request, parse, to_states, on_done, now)

    def fetch(
        self, name: str, snapshots: Mapping[int, Shard], on_done: Callback[list[int]], now: int
    ) -> None:
        """Merge the next part of the replicas of the member `name` into `snapshots`, by shard.

        The result lists the shards whose snapshots have advanced.
        """

        def merge(response: ShardParts) -> list[int]:
            advanced = []
            for shard_id, data in response:
                snapshot = snapshots[shard_id]
                before = snapshot.seen.copy()
                snapshot.merge_missing(data)
                if snapshot.seen != before:
                    advanced.append(shard_id)
            return advanced

        summaries = [snapshot.summary() for snapshot in snapshots.values()]
        request = [RequestType.FETCH, list(snapshots), summaries]
        self._send(name, request, partial(parse_fetched, snapshots), merge, on_done, now)

    def push(
        self,
        name: str,
        missing: Iterable[tuple[int, Shard, CausalContext]],
        on_done: Callback[bool],
        now: int,
    ) -> None:
        """Send the member `name` the next part of some snapshots.

        Each item of `missing` has a shard number, its snapshot and the replica's causal context.
        The member ignores the shards that it does not store, so only `compare` shows the effect.
        """
        parse = partial(parse_fetched, ())
        request = [RequestType.PUSH, encode_parts(missing)]
        self._send(name, request, parse, lambda _: True, on_done, now)

    def flush(self, name: str, shard_id: int, on_done: Callback[bool], now: int) -> None:
        """Wait until the member `name`, which stores `shard_id`, has saved all its changes."""
        # A member confirms a write, even an empty one, once all earlier changes are on its disk.
        request = [RequestType.REPLICATE, shard_id, EMPTY_LEAF]
        self._send(name, request, parse_confirmation, lambda _: True, on_done, now)

    def _send[R, T](
        self,
        name: str,
        request: list[Any],
        parse: Parser[R],
        to_result: Callable[[R], T],
        on_done: Callback[T],
        now: int,
    ) -> None:
        def on_response(response: R | None, _: int) -> None:
            on_done(None if response is None else to_result(response))

        deadline = now + rpc_timeout(self._membership)
        hard_deadline = now + MAX_TRANSFER_NS
        self._requests.send(name, request, parse, deadline, on_response, now, hard_deadline)
