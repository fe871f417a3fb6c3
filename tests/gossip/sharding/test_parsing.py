"""Malformed sharding messages are counted and have no effect, and errors in handlers propagate."""

from functools import cache

import msgpack
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from coterie.crdt import CausalContext, CrdtError, HybridClock
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import pack
from coterie.crdt.types.shard import Shard
from coterie.gossip.sharding import shard_numbers
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.gossip.sharding.requests import RequestType
from coterie.gossip.sharding.snapshot_format import empty_snapshot
from coterie.gossip.sharding.snapshots import UNSEEN_SUMMARY
from coterie.gossip.sharding.transfers import Move
from coterie.gossip.sharding.write_messages import NO_DOT, WriteRequest
from coterie.gossip.sharding.writes import PendingWrite, Stored, Unreachable
from coterie.gossip.wire.rpc_kinds import RpcKind
from tests.gossip.sharding.cluster import ShardedCluster
from tests.gossip.virtual_network import SECOND, WALL

KEY = encode_key("k")

EXAMPLES = settings(
    max_examples=100, deadline=None, database=None, suppress_health_check=list(HealthCheck)
)

HANDLER_ERRORS = ValueError, TypeError, KeyError, IndexError, AttributeError, CrdtError


@pytest.fixture(autouse=True)
def one_shard(monkeypatch):
    monkeypatch.setattr(shard_numbers, "SHARDS", 1)


class Pair(ShardedCluster):
    """Two members that both store `KEY`. The member `first` executes the writes."""

    def __init__(self):
        super().__init__(2)
        assert self.put("n0", "k", 1) is None
        self.net.until(self.is_balanced, 20)
        self.first, self.second = (
            self[n] for n in self["n0"].components.placement.preference_list(0)
        )

    def request(self, body):
        """Pass `body` to `first` as a request from `second`, and return the list of responses."""
        responses, now = [], self.net.now
        caller = self.first.components.membership.get(self.second.name)
        handler = self.first.components.rpc.handlers[RpcKind.SHARD]
        handler(caller, body, now + SECOND, lambda body, _: responses.append(body), now)
        return responses

    def check_replicas(self):
        """Run the cluster, and check that a restart could load the replicas."""
        for peer in self.first, self.second:
            self.settle(peer.name)
        self.net.run(1.5)
        for peer in self.first, self.second:
            shard = peer.components.rebalancer.replicas.by_shard[0].shard
            empty_snapshot().load({key: shard.record(key) for key in shard.all_keys()})


def malformed(peer):
    return peer.statistics().dropped.get("malformed", 0)


def state(peer):
    replicas = peer.components.rebalancer.replicas
    contents = [r.shard.encode_missing(CausalContext()) for r in replicas.by_shard.values()]
    return (
        replicas.version,
        contents,
        len(peer.components.shard_coordinator._executor.history._records),
    )


def foreign_shard(stamp=WALL + 60 * SECOND):
    """Return a replica with a write to `KEY` that no member has."""
    shard = Shard("foreign", HybridClock(lambda: WALL))
    shard.write(KEY, [1, {"a": None}], stamp)
    return shard


LEAF, SUMMARY = foreign_shard().leaf(KEY), foreign_shard().summary()
MISSING = foreign_shard().encode_missing(CausalContext())
STAMP = WALL + 60 * SECOND
PUT = [4, 0, KEY, pack(2), 0, STAMP, 2]
"""The fields that start a write request."""

PUT_OPTIONS = [0, "id", Operation.PUT, b"", STAMP, []]
"""The remaining fields of an unconditional write request."""

REQUESTS = {
    "compare contexts": [1, [0, 0], [b"", SUMMARY]],
    "compare committed": [11, [0], [b"12345678"]],
    "fetch": [2, [0], [SUMMARY]],
    "push": [3, [[0, MISSING], [0, MISSING]]],
    "put without a TTL": [*PUT, *PUT_OPTIONS],
    "put": [4, 0, KEY, pack([2]), STAMP // 10**8, STAMP, 2, SECOND, "id", 0, b"", STAMP, []],
    "increment": [*PUT, 0, "id", 2, b"", STAMP, ["n0", "n1"]],
    "replicate": [5, 0, LEAF],
    "replicate atomic": [5, 0, LEAF, ["id", True, STAMP, 0], SECOND],
    "read": [6, [[0, KEY]], [[["foreign", 1]]], WALL],
    "list": [7, [[0, b""]], [[]], WALL, [b""]],
    "compare hashes": [8, [0], [b"12345678"]],
    "lookup": [9, b"table", b"\1"],
    "list replicas": [10],
    "await replicas": [12, "id"],
}


# Each of these functions makes a peer send a request to the member `to`.


def ignore(*_):
    pass


def write(peer, _to, now, **options):
    peer.components.shard_coordinator.put(0, KEY, 2, 0, now + SECOND, now, ignore, **options)


def increment(peer, to, now):
    write(peer, to, now, operation=Operation.INCREMENT)


def await_replicas(peer, to, now):
    pending = PendingWrite(WriteRequest(*PUT[1:]), now, now + SECOND, ignore)
    peer.components.shard_coordinator._writer._await_replicas(
        pending, to, Stored(NO_DOT, None, SECOND), now
    )


def read(peer, _to, now):
    peer.components.rebalancer.replicas.revoke(1)
    peer.components.shard_coordinator.get([(0, KEY)], now + SECOND, now, ignore)


def list_entries(peer, _to, now):
    peer.components.rebalancer.replicas.revoke(1)
    peer.components.shard_coordinator.list_entries({0: b""}, b"", now + SECOND, now, ignore)


def compare(peer, to, now):
    contexts = {0: peer.components.rebalancer.replicas.by_shard[0].shard.seen.copy()}
    peer.components.rebalancer._comparison.request(to, [0], contexts, now + SECOND, ignore, now)


def compare_committed(peer, to, now):
    with pytest.MonkeyPatch.context() as patch:
        comparison = peer.components.rebalancer._comparison
        patch.setattr(comparison, "_request_type", lambda *_: RequestType.COMPARE_COMMITTED)
        compare(peer, to, now)


def request_lookup(peer, to, now):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(peer.components.rebalancer._lookup, "_pollable_members", lambda: [to])
        peer.components.rebalancer._lookup.request(1, ignore, now)


def poll(peer, _to, now):
    peer.components.rebalancer._lookup._begin_poll(now)


def fetch(peer, to, now, seen=None):
    peer.components.rebalancer._transfers.moves.append(Move(to, 0, seen))
    peer.components.rebalancer._transfers.start(now)


def push(peer, to, now):
    fetch(peer, to, now, CausalContext())


def compare_snapshot(peer, to, now):
    peer.components.shard_snapshots.compare(to, {0: UNSEEN_SUMMARY}, ignore, now)


def fetch_snapshot(peer, to, now):
    peer.components.shard_snapshots.fetch(to, {0: empty_snapshot()}, ignore, now)


def push_snapshot(peer, to, now):
    peer.components.shard_snapshots.push(to, [(0, foreign_shard(), CausalContext())], ignore, now)


def flush(peer, to, now):
    peer.components.shard_snapshots.flush(to, 0, ignore, now)


RESULTS = [[3, STAMP, pack(5), STAMP // 10**8]]
ENTRIES = [[KEY, pack([1])]]

RESPONSES = {
    "stored": (write, RequestType.PUT, [1, "replica", 1, None]),
    "stored with lagging replicas": (write, RequestType.PUT, [1, "replica", 1, None, SECOND]),
    "replicated": (await_replicas, RequestType.AWAIT_REPLICAS, []),
    "stored without a result": (write, RequestType.PUT, [1, "replica", 1]),
    "superseded": (write, RequestType.PUT, [2, STAMP, True]),
    "superseded without a flag": (write, RequestType.PUT, [2, STAMP]),
    "store full": (write, RequestType.PUT, [3, "reason"]),
    "uncertain": (increment, RequestType.PUT, [4, STAMP]),
    "confirmation": (write, RequestType.REPLICATE, [STAMP, "name"]),
    "read-before-write": (increment, RequestType.READ, RESULTS),
    "read": (read, RequestType.READ, RESULTS),
    "list": (list_entries, RequestType.LIST, [[ENTRIES, False]]),
    "compare": (compare, RequestType.COMPARE_HASHES, [False, b"table", [[3, SUMMARY]]]),
    "committed": (compare_committed, RequestType.COMPARE_COMMITTED, [False, b"", [[3, SUMMARY]]]),
    "lookup": (request_lookup, RequestType.LOOK_UP_REPLICAS, [[b"12345678", True, [0]]]),
    "list replicas": (poll, RequestType.LIST_REPLICAS, [b"table", b"\1"]),
    "fetch": (fetch, RequestType.FETCH, [[0, MISSING], [0, MISSING]]),
    "push": (push, RequestType.PUSH, []),
    "compare snapshot": (compare_snapshot, RequestType.COMPARE_CONTEXTS, [True, b"", [[1, b""]]]),
    "fetch snapshot": (fetch_snapshot, RequestType.FETCH, [[0, MISSING]]),
    "push snapshot": (push_snapshot, RequestType.PUSH, []),
    "flush": (flush, RequestType.REPLICATE, []),
}
"""How to cause each request, its type, and a valid response."""


def intercept(pair, case):
    """Cause the request of `case`. Return its sender and a function that delivers a response."""
    start, request_type, _ = RESPONSES[case]
    is_from_executor = case in ("confirmation", "read-before-write")
    peer, other = (pair.first, pair.second) if is_from_executor else (pair.second, pair.first)
    callbacks = []

    def call(_to, _kind, body, _until, _now, then, _latest):
        callbacks.append((msgpack.unpackb(body)[0], then))
        return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(peer.components.rpc, "call", call)
        start(peer, other.name, pair.net.now)
    return peer, lambda body: dict(callbacks)[request_type](body, pair.net.now)


EDGES = -(2**63), -1, 0, 1, 2, 3, 4, 5, 2**48 - 1, 2**48, MAX_TIMESTAMP, 2**63, 2**64 - 1
SCALARS = st.one_of(
    st.sampled_from(EDGES),
    st.sampled_from([None, True, 1.0, "", b"", b"\xc1", b"\xc7\0\0", KEY, LEAF, MISSING, {}]),
    st.sampled_from([msgpack.ExtType(0, b""), msgpack.Timestamp(1)]),
    st.text(max_size=2),
    st.binary(max_size=4),
)
VALUES = st.recursive(SCALARS, lambda items: st.lists(items, max_size=4), max_leaves=8)


def mutate(draw, value):
    """Return `value` with one part replaced, added or removed."""
    action = draw(st.sampled_from(["edit"] * 6 + ["replace", "insert", "remove"]))
    if action == "replace" or not isinstance(value, list | bytes):
        return draw(st.sampled_from(EDGES) | VALUES if type(value) is int else VALUES)
    at, is_bytes = draw(st.sampled_from(range(len(value) or 1))), isinstance(value, bytes)
    if action == "remove":
        return value[:at] + value[at + 1 :]
    is_edit = action == "edit" and len(value) > 0
    if is_bytes:
        return value[:at] + draw(st.binary(min_size=1, max_size=1)) + value[at + is_edit :]
    return [
        *value[:at],
        mutate(draw, value[at]) if is_edit else draw(VALUES),
        *value[at + is_edit :],
    ]


@st.composite
def bodies(draw, message):
    """Generate a mutation of `message` or of its encoding, or an arbitrary body."""
    kind = draw(st.sampled_from(["fields"] * 6 + ["twice", "encoding", "arbitrary"]))
    if kind == "arbitrary":
        return draw(st.binary(max_size=20) | VALUES.map(msgpack.packb))
    if kind == "encoding":
        body = mutate(draw, msgpack.packb(message))
        return body if isinstance(body, bytes) else msgpack.packb(body)
    return msgpack.packb(mutate(draw, mutate(draw, message) if kind == "twice" else message))


def with_one_invalid_part(value):
    """Yield `value` with each of its parts replaced in turn by a map, which no field accepts."""
    yield {}
    for at, item in enumerate(value if isinstance(value, list) else ()):
        for invalid in with_one_invalid_part(item):
            yield [*value[:at], invalid, *value[at + 1 :]]


def test_examples_cover_every_request_type():
    assert {request[0] for request in REQUESTS.values()} == {*RequestType}
    assert {request_type for _, request_type, _ in RESPONSES.values()} == {*RequestType}


@pytest.mark.parametrize("case", REQUESTS)
def test_every_field_of_a_request_is_checked_before_the_handler_runs(case):
    pair = Pair()
    before = state(pair.first)
    for count, request in enumerate(with_one_invalid_part(REQUESTS[case]), 1):
        assert pair.request(msgpack.packb(request)) == []
        assert (malformed(pair.first), state(pair.first)) == (count, before), request
    responses = pair.request(msgpack.packb(REQUESTS[case]))
    pair.check_replicas()
    assert (malformed(pair.first), len(responses)) == (count, 1)


@pytest.mark.slow
@pytest.mark.parametrize("case", RESPONSES)
def test_every_field_of_a_response_is_checked_before_the_callback_runs(case):
    valid = RESPONSES[case][2]
    for response in [valid, *with_one_invalid_part(valid)]:
        peer, respond = intercept(Pair(), case)
        before = state(peer)
        respond(msgpack.packb(response))
        assert malformed(peer) == (response is not valid), response
        # An atomic operation proceeds without a member that has not responded.
        assert response is valid or case == "read-before-write" or state(peer) == before


@pytest.mark.slow
@pytest.mark.parametrize("case", REQUESTS)
def test_mutated_request_is_either_handled_or_counted_without_effect(case):
    # A rejected request has no effect, so its cluster can serve the next example.
    shared_pair = cache(Pair)

    @seed(1)
    @EXAMPLES
    @given(bodies(REQUESTS[case]))
    def check(body):
        pair = shared_pair()
        count, before = malformed(pair.first), state(pair.first)
        responses = pair.request(body)
        if malformed(pair.first) > count:
            assert (malformed(pair.first), responses, state(pair.first)) == (count + 1, [], before)
        else:
            shared_pair.cache_clear()
            pair.check_replicas()
            assert (malformed(pair.first), malformed(pair.second)) == (count, 0)
            # A write that needs more confirmations than there are members never completes.
            assert len(responses) == 1 or msgpack.unpackb(body)[0] == RequestType.PUT

    check()


@pytest.mark.long
@pytest.mark.parametrize("case", RESPONSES)
@seed(1)
@settings(EXAMPLES, max_examples=40)
@given(data=st.data())
def test_mutated_response_is_either_handled_or_counted_without_effect(case, data):
    body, pair = data.draw(bodies(RESPONSES[case][2])), Pair()
    peer, respond = intercept(pair, case)
    before = state(peer)
    respond(body)
    count = malformed(peer)
    assert count <= 1
    assert not count or case == "read-before-write" or state(peer) == before
    pair.check_replicas()
    assert malformed(pair.first) + malformed(pair.second) == count


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param([b"no tag", pack(2), 0, STAMP], id="invalid key"),
        pytest.param([KEY, b"\xc1", STAMP // 10**8, STAMP], id="invalid value with a TTL"),
        pytest.param([KEY, pack(2), 2**48, STAMP], id="expiry out of range"),
        pytest.param([KEY, pack(2), 0, 2**63], id="timestamp out of range"),
        pytest.param([encode_key("new"), b"", 0, 0], id="delete without a timestamp"),
    ],
)
def test_write_that_a_replica_cannot_store_is_malformed(fields):
    pair = Pair()
    pair.request(msgpack.packb([RequestType.PUT, 0, *fields, 2, *PUT_OPTIONS]))
    assert malformed(pair.first) == 1
    pair.check_replicas()


@pytest.mark.parametrize(
    "request_fields",
    [PUT, [6, [[0, KEY]], [[]]], [7, [[0, b""]], [[]]]],
    ids=["put", "read", "list"],
)
def test_short_request_of_release_0_3_is_malformed(request_fields):
    pair = Pair()
    assert pair.request(msgpack.packb(request_fields)) == []
    assert malformed(pair.first) == 1


@pytest.mark.parametrize("operation", [Operation.PUT, Operation.TOUCH])
def test_write_to_an_entry_with_the_maximum_timestamp_fails(operation):
    pair, outcomes = Pair(), []
    pair.request(msgpack.packb([RequestType.REPLICATE, 0, foreign_shard(MAX_TIMESTAMP).leaf(KEY)]))
    now = pair.net.now
    pair.first.components.shard_coordinator.put(
        0, KEY, 2, 0, now + SECOND, now, lambda got, _: outcomes.append(got), operation=operation
    )
    pair.check_replicas()
    assert [*map(type, outcomes)] == [Unreachable]


def test_atomic_write_cannot_exceed_the_maximum_timestamp():
    pair = Pair()
    fields = [0, KEY, pack(1), 0, MAX_TIMESTAMP, 2, 0, "id", Operation.INCREMENT, b"", STAMP, []]
    responses = pair.request(msgpack.packb([RequestType.PUT, *fields]))
    pair.check_replicas()
    assert [*map(msgpack.unpackb, responses)] == [[2, MAX_TIMESTAMP, False]]


@pytest.mark.parametrize("error", HANDLER_ERRORS)
def test_error_in_a_handler_propagates(error, monkeypatch):
    def fail(*_):
        raise error("planted")

    pair = Pair()
    monkeypatch.setattr(ShardReplicas, "merge_write", fail)
    with pytest.raises(error, match="planted"):
        pair.put(pair.first.name, "k", 2)
    assert malformed(pair.second) == 0


@pytest.mark.parametrize("error", HANDLER_ERRORS)
@pytest.mark.parametrize("is_timeout", [False, True])
def test_error_in_a_response_callback_propagates(error, is_timeout):
    def fail(result):
        results.append(result)
        raise error("planted")

    pair, results = Pair(), []
    pair.first.components.shard_snapshots.flush(pair.second.name, 0, fail, pair.net.now)
    if is_timeout:
        pair.net.kill(pair.second.name)
    pair.settle(pair.first.name)
    with pytest.raises(error, match="planted"):
        pair.net.run(5)
    assert results == [None if is_timeout else True]
    assert malformed(pair.first) == 0
