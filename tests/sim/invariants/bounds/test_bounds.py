"""Every collection in a member that could grow has a limit in `sim.invariants.bounds`."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from inspect import getsource
from pathlib import Path
from typing import Any

import pytest

from coterie.sim import Simulation
from coterie.sim.invariants import bounds

DATA = frozenset(
    "changed_internal_keys changed_keys deadlines extra_contexts newly_expired "
    "old_loans _held_elsewhere "
    "unlogged_keys _unlogged_keys stable_keys unsaved_ranges "
    "by_prefix _added_in_batch _awaited _retained _obsolete _unloaded _unread "
    "_by_key _deferred_keys _early _entries _followers _hashes _index_slot "
    "archive_sizes archived_lanes unchecked_parts writer_ids _unscanned_keys _visible_parts "
    "_chunks _irregular _known _overdue _queues _names_to_correct _expired _queried sweeps "
    "_log _ranges _recovered _to_prune _unsaved_batches _vector at changed "
    "ended entries extra hidden history internal log noted pending removals taken "
    "_removals keys _postponed uncommitted replaced tombstones unlogged unsaved unsent".split()
)
"""Collections that hold application data or are derived from it, and so have no fixed limit."""

FIXED = frozenset(
    "_stable _asked pending_probes _residuals _routes _settled "
    "_paused_until _full_others _priorities "
    "_buckets _changed _counts _drops _failed _in_flight _latest _links _others "
    "_owned_hosts _queues _remembered _ring _rtt_samples _table _waiting _work counts "
    "_callbacks _handlers _member_handlers _steps drops recovered "
    "effects frames handlers others outcomes requests retained waiting work".split()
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
    peer = formed_cluster()._driver.hosts[0].peer
    found = set(collection_names(peer, set()))
    assert len(found) > 40
    counted = "".join(map(getsource, (bounds, bounds.scale, *bounds.AREAS)))
    uncounted = {name for name in found - DATA - FIXED if f".{name})" not in counted}
    assert not uncounted, f"{uncounted} may grow without limit; add a row to sim/invariants/bounds/"


def test_every_row_in_the_package_is_checked_once() -> None:
    host = formed_cluster()._driver.hosts[0]
    paths = Path(bounds.__file__).parent.glob("*.py")
    source = "".join(path.read_text("utf-8") for path in paths)
    labels = set(re.findall(r'yield \(?\s*"([^"]+)"', source))
    assert sorted(label for label, _, _ in bounds.sizes(host, host.process, 3)) == sorted(labels)


@pytest.mark.parametrize(
    ("label", "path"),
    [
        ("pending join requests", "reconnect._pending_joins"),
        ("addresses that responded", "reconnect._responders"),
        ("probes recorded for ICMP errors", "icmp_errors._sent"),
        ("members with a rate limit", "dispatcher._rate_limiter._tokens"),
        ("first-contact times", "membership._known_since"),
        ("member tombstones", "membership._tombstones._last"),
        ("inactive members", "membership._inactive"),
        ("cached large tags", "membership.tags._large_tags"),
        ("large tags to fetch", "membership.tags.missing"),
        ("leave acks", "leave._notices._acknowledged"),
        ("request IDs", "replication._request_ids._latest_request_ids"),
        ("event stream starts", "broadcasts._stream_starts"),
        ("events from unknown origins", "broadcasts._unknown_origin_events"),
    ],
)
def test_oversized_collection_is_reported(label: str, path: str) -> None:
    host = formed_cluster()._driver.hosts[0]
    assert host.peer is not None
    assert list(bounds.oversized_collections(host, host.peer, 3)) == []
    table: Any = host.peer.components
    for name in path.split("."):
        table = getattr(table, name)
    table.update((f"key {number}", number) for number in range(40_000))
    (found,) = bounds.oversized_collections(host, host.peer, 3)
    assert f" {label}, expected at most " in found
