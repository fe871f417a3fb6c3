"""Conflict-free replicated data types (CRDTs), without I/O.

Several replicas change a value independently and exchange *deltas* (what a mutator returns) or
whole states, in any order, any number of times, over any network. Replicas that have seen the same
changes are in the same state:

    >>> from coterie.crdt import ORSet
    >>> a, b = ORSet("a"), ORSet("b")
    >>> change = a.add("milk")
    >>> b.merge(change), b.value
    (True, frozenset({'milk'}))

To read the code, begin with `context.py` (the events that a replica has seen) and `kernel.py` (the
one join of all types, and the terms of the literature). `fragment.py` is what replicas send each
other, `replicated.py` is what the types share; a type is one class of keys and payloads. `store.py`
holds many named values for a node.
"""

from coterie.crdt.accessors import NamedValues
from coterie.crdt.clock import HybridClock
from coterie.crdt.context import CausalContext, Dot
from coterie.crdt.counter import BoundedCounter, GCounter, PNCounter
from coterie.crdt.errors import CrdtError, InsufficientRights, OutOfRange, OverLimit
from coterie.crdt.guarded import Guarded
from coterie.crdt.ormap import ORMap
from coterie.crdt.orset import EWFlag, ORSet
from coterie.crdt.registers import LWWMap, LWWRegister, MVRegister
from coterie.crdt.replicated import Delta, Replicated
from coterie.crdt.store import Store

__all__ = [
    "BoundedCounter",
    "CausalContext",
    "CrdtError",
    "Delta",
    "Dot",
    "EWFlag",
    "GCounter",
    "Guarded",
    "HybridClock",
    "InsufficientRights",
    "LWWMap",
    "LWWRegister",
    "MVRegister",
    "NamedValues",
    "ORMap",
    "ORSet",
    "OutOfRange",
    "OverLimit",
    "PNCounter",
    "Replicated",
    "Store",
]
