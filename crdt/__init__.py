"""Delta-state conflict-free replicated data types (CRDTs). This package does no I/O.

Replicas update a value independently and exchange either *deltas*, which the mutators return, or
full states. Messages may be reordered or duplicated, and may travel over any transport. Replicas
that have seen the same updates are in the same state:

    >>> from coterie.crdt import ORSet
    >>> a, b = ORSet("a"), ORSet("b")
    >>> delta = a.add("milk")
    >>> b.merge(delta), b.value
    (True, frozenset({'milk'}))

To read the code, start with `context.py`, which tracks the updates a replica has seen, and
`kernel.py`, which implements the merge for all types and maps our terms to the literature.
`fragment.py` defines what replicas exchange. `replicated.py` holds the base class of the types;
each type only defines its keys and payloads. `store.py` holds all the named values of a node.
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
