"""Transfers the data that a comparison has found missing, one bounded RPC at a time.

For each shard, the sender encodes the writes that are not in the receiver's causal context. This
member either fetches such writes from another member, or sends them to it.

A failed request does not show whether the member is unreachable, or rejects one of the shards. If
every round repeated the same request first, one such shard would block all others, and a leaving
member would lose them. Failed moves therefore go last, in smaller and smaller requests.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.types.shard import MissingWrites, Shard, decode_missing
from coterie.gossip.members.membership import Membership
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

from .fields import parse_array, parse_as, parse_contexts
from .placement import Placement
from .postponement import Postponement
from .replicas import ShardReplicas
from .requests import RequestType, Respond, ShardRequests
from .shard_numbers import check_shard_id, has_shard

SHARD_RPC_TIMEOUT_NS = 2 * SECOND
"""Minimum time that a comparison or transfer waits for a response."""

MAX_TRANSFER_NS = 3600 * SECOND
"""Maximum duration of a transfer that keeps making progress."""

MAX_TRANSFER_BYTES = 256 * 1024
"""Approximate limit on the bytes transferred by a single RPC, a few milliseconds of work."""

MAX_TRANSFER_SHARDS = 64

BATCH_SHARDS = (MAX_TRANSFER_SHARDS, 8, 1)
"""Maximum number of moves in a request, indexed by how often these moves have failed."""


class Move(NamedTuple):
    """A pending transfer of a shard's missing data to or from member `name`."""

    name: str
    shard: int
    seen: CausalContext | None
    """The member's causal context for a push, or None for a fetch."""

    @classmethod
    def fetch(cls, name: str, shard: int) -> Move:
        return cls(name, shard, None)

    @classmethod
    def push(cls, name: str, shard: int, seen: CausalContext) -> Move:
        return cls(name, shard, seen)

    @property
    def is_push(self) -> bool:
        return self.seen is not None


ShardParts = list[tuple[int, MissingWrites]]
"""The data of a transfer: shard numbers, each with the writes that the receiver is missing."""


def parse_fetched(requested: Container[int], response: Sequence[Any]) -> ShardParts:
    """Parse the response to a fetch of the shards `requested`. A push requests no shards."""
    parts = _parse_parts(response)
    if not all(shard_id in requested for shard_id, _ in parts):
        raise ValueError("the response contains a shard that was not requested")
    return parts


def _parse_push(arguments: Sequence[Any]) -> ShardParts:
    parts, *_ = arguments
    return _parse_parts(parse_array(parts))


def _parse_parts(parts: Sequence[Any]) -> ShardParts:
    return [
        (check_shard_id(shard_id), decode_missing(parse_as(bytes, data)))
        for shard_id, data in map(parse_array, parts)
    ]


def encode_parts(missing: Iterable[tuple[int, Shard, CausalContext]]) -> list[Any]:
    """Encode what each context is missing from its shard, for as many shards as fit in a transfer.

    A large part is sent alone.
    """
    parts: list[Any] = []
    size = 0
    for shard_id, shard, seen in missing:
        if size > MAX_TRANSFER_BYTES:
            break
        data = shard.encode_missing(seen)
        if not parts or len(data) <= MAX_TRANSFER_BYTES:
            parts.append([shard_id, data])
        size += len(data)
    return parts


def rpc_timeout(membership: Membership) -> int:
    """Return the timeout for a comparison or a transfer that makes no progress."""
    return max(SHARD_RPC_TIMEOUT_NS, 2 * membership.rtt.round_timeout())


class Transfers:
    """Runs the queued transfers, and serves the transfers of other members.

    Args:
        on_finished: Called with the current time when the queued transfers have moved data.
        on_partial: Called with a shard and the name of a member that has sent only a part of the
            shard's missing writes.
    """

    def __init__(
        self,
        shared: PeerContext,
        placement: Placement,
        replicas: ShardReplicas,
        requests: ShardRequests,
        postponement: Postponement,
        *,
        on_finished: Callable[[int], None],
        on_partial: Callable[[int, str], None],
    ) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._replicas = replicas
        self._requests = requests
        self._postponement = postponement
        self._on_finished = on_finished
        self._on_partial = on_partial
        self.moves: deque[Move] = deque()
        self.is_active = False
        self.progressed_at = 0
        """When the latest transfer moved data."""
        self._started_at = 0
        self._failures: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """The number of consecutive failed moves, by member and shard."""
        self._retry_at = 0
        """Until this time, rounds skip the stuck moves, whose timeouts would delay every round."""
        requests.serve(RequestType.FETCH, parse_contexts, self._on_fetch)
        requests.serve(RequestType.PUSH, _parse_push, self._on_push)

    def start(self, now: int) -> None:
        """Start the transfers in `moves`, grouped by member and direction. Failed moves go last."""
        for name in self._failures.keys() - self._placement.running.keys():
            del self._failures[name]
        due = [move for move in self.moves if now >= self._retry_at or not self.is_stuck(move)]
        self.moves = deque(sorted(due, key=self._batch_key))
        self._started_at = now
        self._send_next(now)

    def is_stuck(self, move: Move) -> bool:
        """Return whether `move` keeps failing, even in a request of its own."""
        return self._failures[move.name][move.shard] >= len(BATCH_SHARDS)

    def _batch_key(self, move: Move) -> tuple[int, bool, str]:
        """Return the sort key of `move`. Moves with equal keys can share a request."""
        return self._failures[move.name][move.shard], move.is_push, move.name

    def _send_next(self, now: int) -> None:
        stored = self._replicas.by_shard
        moves = self.moves
        self.is_active = bool(moves)
        if not moves:
            return
        key = self._batch_key(moves[0])
        failures, is_push, name = key
        max_shards = 1 if self.is_stuck(moves[0]) else BATCH_SHARDS[failures]
        batch: list[Move] = []
        while moves and len(batch) < max_shards and self._batch_key(moves[0]) == key:
            batch.append(moves.popleft())
        probed = 0 if is_push else self._postponement.shards
        batch = [move for move in batch if move.shard in stored or has_shard(probed, move.shard)]
        if not is_push:
            replicas = (stored.get(move.shard) for move in batch)
            summaries = [b"" if each is None else each.shard.summary() for each in replicas]
            request = [RequestType.FETCH, [move.shard for move in batch], summaries]
        else:
            parts = self._encode([(move.shard, move.seen or CausalContext()) for move in batch])
            batch = self._requeue_omitted(batch, parts)
            request = [RequestType.PUSH, parts]
        parse = partial(parse_fetched, () if is_push else {move.shard for move in batch})
        on_response = partial(self._on_response, name, batch)
        deadline = now + rpc_timeout(self._membership)
        hard_deadline = now + MAX_TRANSFER_NS
        self._requests.send(name, request, parse, deadline, on_response, now, hard_deadline)

    def _requeue_omitted(self, batch: list[Move], parts: Sequence[Any]) -> list[Move]:
        """Requeue the moves of `batch` that did not fit in `parts`, and return the other moves."""
        included = {shard_id for shard_id, _ in parts}
        self.moves.extendleft(move for move in reversed(batch) if move.shard not in included)
        return [move for move in batch if move.shard in included]

    def _on_response(
        self, name: str, batch: list[Move], response: ShardParts | None, now: int
    ) -> None:
        """Merge the response to the moves in `batch`, and send the next request."""
        if response is None:
            self._failures[name].update(move.shard for move in batch)
            self._retry_at = now + SHARD_RPC_TIMEOUT_NS
            # The member may be unreachable. The next round finds out what is still missing.
            self.moves = deque(move for move in self.moves if move.name != name)
        else:
            version = self._replicas.version
            self._merge(name, (part for part in response if self._postponement.admit(*part)))
            was_push = all(move.is_push for move in batch)
            if was_push or self._replicas.version != version:
                self.progressed_at = now
            finished = self._requeue_omitted(batch, response) if response else batch
            for move in finished:
                del self._failures[name][move.shard]
        self._send_next(now)
        if not self.is_active and response is not None and self.progressed_at >= self._started_at:
            self._on_finished(now)

    def _encode(self, wanted: list[tuple[int, CausalContext]]) -> list[Any]:
        stored = self._replicas.by_shard
        return encode_parts(
            (number, stored[number].shard, seen) for number, seen in wanted if number in stored
        )

    def _merge(self, sender: str, parts: Iterable[tuple[int, MissingWrites]]) -> None:
        held = self._placement.assigned_shards(self._membership.me.name)
        for shard_id, data in parts:
            if has_shard(held, shard_id) or shard_id in self._replicas.by_shard:
                self._replicas.merge_missing(shard_id, data)
                if data.is_partial:
                    self._on_partial(shard_id, sender)

    def _on_fetch(
        self, wanted: list[tuple[int, CausalContext]], _: int, respond: Respond, now: int
    ) -> None:
        respond(self._encode(wanted), now)

    def _on_push(self, parts: ShardParts, _: int, respond: Respond, now: int) -> None:
        self._merge(self._requests.caller, parts)
        respond([], now)
