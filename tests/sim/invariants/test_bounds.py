"""Every collection in a member that could grow has a limit in `sim.invariants.bounds`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from inspect import getsource
from typing import Any

import pytest

from coterie.sim import Simulation
from coterie.sim.invariants import bounds

DATA = frozenset(
    "_early _vector entries extra _noted log removals unsent unsaved _hashes changed hidden "
    "_recovered pending _rest _to_prune _due _times _entries at ended _by_key _unsaved_batches "
    "unlogged _all _ranges taken "
    "_removals _taken internal _followers history _log noted _expiry_heap _deferred_keys _index_slot "
    "_not_before tombstones".split()
)
"""Collections that hold application data or are derived from it, and so have no fixed limit."""

FIXED = frozenset(
    "_queue_keys _owned_hosts retained _in_flight "
    "_buckets counts _counts _drops drops _misses _others _ring _waiting waiting kept effects "
    "_failed _table _links frames _young _latest _remembered _unanswered _places _queue "
    "_changed outcomes others work _work handlers requests".split()
)
"""Collections that have a fixed size or a fixed set of keys, or that `bounds` measures under
another name: the member table through its claims, rumors and links through their count, and the
backlog through its length.
"""


def formed_cluster() -> Simulation:
    sim = Simulation(nodes=3, seed=1)
    sim.run(5.0)
    sim["n0"].set("cart").add("milk")
    sim["n0"].broadcast("shop", "open")
    sim.run(5.0)
    return sim


def collection_names(obj: Any, seen: set[int]) -> Iterator[str]:
    """Yield the name of every collection that is reachable from `obj` through coterie's objects."""
    if id(obj) in seen:
        return
    seen.add(id(obj))
    slots = [name for kind in type(obj).__mro__ for name in getattr(kind, "__slots__", ())]
    for name in (*slots, *vars(obj)) if hasattr(obj, "__dict__") else slots:
        value = getattr(obj, name, None)
        if isinstance(value, dict | list | set | deque):
            yield name
        elif type(value).__module__.startswith(("coterie.gossip", "coterie.crdt")):
            yield from collection_names(value, seen)


def test_every_collection_of_a_member_has_a_limit() -> None:
    peer = formed_cluster()._world.hosts[0].peer
    found = set(collection_names(peer, set()))
    assert len(found) > 40
    counted = getsource(bounds)
    uncounted = {name for name in found - DATA - FIXED if f".{name})" not in counted}
    assert not uncounted, (
        f"{uncounted} may grow without limit; add a row to sim/invariants/bounds.py"
    )


@pytest.mark.parametrize(
    ("label", "path"),
    [
        ("pending join requests", "_reconnect._calls"),
        ("addresses that responded", "_reconnect._answers"),
        ("probes recorded for ICMP errors", "_refusals._sent"),
        ("members with a rate limit", "_dispatcher._rate_limiter._tokens"),
        ("first-contact times", "_membership._known_since"),
        ("member tombstones", "_membership._tombstones._last"),
        ("inactive members", "_membership._gone"),
        ("cached large tags", "_membership.tags._held"),
        ("large tags to fetch", "_membership.tags.lacking"),
        ("leave acks", "_leave._acknowledged"),
        ("pull sessions", "_replication._answered"),
        ("event stream starts", "_broadcasts._bases"),
        ("events from unknown origins", "_broadcasts._early"),
    ],
)
def test_oversized_collection_is_reported(label: str, path: str) -> None:
    host = formed_cluster()._world.hosts[0]
    assert host.peer is not None
    assert list(bounds.excess(host, host.peer, 3)) == []
    table: Any = host.peer
    for name in path.split("."):
        table = getattr(table, name)
    table.update((f"key {number}", number) for number in range(40_000))
    (found,) = bounds.excess(host, host.peer, 3)
    assert f" {label}, expected at most " in found
