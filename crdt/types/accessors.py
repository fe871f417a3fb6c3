"""Typed accessors for named values, shared by all classes that hold a store."""

from abc import ABC, abstractmethod

from .bounded_counter import BoundedCounter
from .ewflag import EWFlag
from .lwwmap import LWWMap
from .lwwregister import LWWRegister
from .mvregister import MVRegister
from .ormap import ORMap
from .orset import ORSet
from .pncounter import PNCounter
from .replicated import Replicated


class NamedValues(ABC):
    """A collection of named CRDTs. A value is created by its first update.

    The accessors return live views, which reflect later updates. Each name has one type, and
    opening it as a different type raises `CrdtError`.
    """

    @abstractmethod
    def open_value[T: Replicated](self, name: str, kind: type[T]) -> T:
        """Return a live view of the value called `name`, which has the type `kind`."""

    def counter(self, name: str) -> PNCounter:
        """Return the counter called `name`."""
        return self.open_value(name, PNCounter)

    def bounded(self, name: str) -> BoundedCounter:
        """Return the bounded counter called `name`."""
        return self.open_value(name, BoundedCounter)

    def set(self, name: str) -> ORSet:
        """Return the set called `name`."""
        return self.open_value(name, ORSet)

    def map(self, name: str) -> LWWMap:
        """Return the last-writer-wins map called `name`."""
        return self.open_value(name, LWWMap)

    def ormap(self, name: str) -> ORMap:
        """Return the map of nested CRDTs called `name`."""
        return self.open_value(name, ORMap)

    def register(self, name: str) -> LWWRegister:
        """Return the last-writer-wins register called `name`."""
        return self.open_value(name, LWWRegister)

    def mvregister(self, name: str) -> MVRegister:
        """Return the multi-value register called `name`."""
        return self.open_value(name, MVRegister)

    def flag(self, name: str) -> EWFlag:
        """Return the flag called `name`."""
        return self.open_value(name, EWFlag)
