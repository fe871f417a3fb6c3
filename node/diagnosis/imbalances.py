"""Finds the bounded counters whose rights were spent twice, or cannot be spent at all."""

from collections import Counter
from typing import NamedTuple

import trio

from coterie.crdt import BoundedCounter
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.types.counter import VALUE
from coterie.gossip import Peer
from coterie.gossip.members.imports import Imports

VALUES_PER_CHECKPOINT = 256


class Imbalances(NamedTuple):
    """Amounts by the path of their counter, such as `'stock'/'tea'`."""

    overspent: Counter[str]
    orphaned: Counter[str]
    """The rights without a holder. The restored rights of another cluster do not count."""
    restored: Counter[str]
    """The rights that were restored from another cluster, and that no member has taken."""


async def find_imbalances(peer: Peer) -> Imbalances:
    """Examine all bounded counters of `peer`, and let other tasks run meanwhile."""
    found = Imbalances(Counter(), Counter(), Counter())
    if not peer.store.queues.has_seen_rights:
        return found
    imports = Imports.load(peer.store)
    foreign = imports.replicas - imports.taken_over
    for count, counter in enumerate(peer.store.values_of_type(BoundedCounter), 1):
        if counter is not None and (total := counter._sum(VALUE)) < 0:
            found.overspent[_path_of(counter)] = -total
        elif counter is not None and foreign.issuperset(_writers_of(counter)):
            if total:
                found.restored[_path_of(counter)] = total
        elif counter is not None:
            for holder, rights in peer.components.rights.orphans.rights_in(counter).items():
                amounts = found.restored if holder in foreign else found.orphaned
                amounts[_path_of(counter)] += rights
        if count % VALUES_PER_CHECKPOINT == 0:
            await trio.lowlevel.checkpoint()
    return found


def _writers_of(counter: BoundedCounter) -> set[str]:
    return {writer for row in counter._keys() for _, writer, _, _ in counter._entry(row)}


def _path_of(counter: BoundedCounter) -> str:
    return "/".join(repr(decode_key(step.name)) for step in walk(counter._prefix, TYPES))
