"""Presents each data type as a set of small integers, called *items*.

Every item is added once, so a value shows exactly which writes it reflects. A counter stores the
item `n` by adding `(-2) ** n`, which makes every other change a decrement, and every sum unique.
"""

from contextlib import contextmanager, suppress
from dataclasses import dataclass
from unittest.mock import patch

from coterie.adapters.operations import sessions
from coterie.adapters.shared_node import _Shared
from coterie.crdt import GCounter
from coterie.node import internal_api
from coterie.node.caches.replicated_cache import ReplicatedCache

MAX_ITEMS = 56
"""The number of items that fit in a counter."""


def _digits(total: int, base: int) -> set[int]:
    """Return the exponents of the powers of `base`, which is 2 or -2, that add up to `total`."""
    items = set()
    for item in range(64):
        if total % 2:
            items.add(item)
        total = (total - total % 2) // base
    return items


@dataclass(frozen=True)
class Container:
    """A named value. Each change returns the items that it must have removed, if any."""

    name: str

    CHANGES = ("add", "add", "add", "remove", "remove", "drop")

    def drop(self, node, _=None) -> set[int]:
        items = self.read(node)
        with suppress(KeyError):
            node.drop(self.name)
        return items

    def remove(self, node, _=None) -> set[int]:
        items = sorted(self.read(node))[::2]
        for item in items:
            self.discard(node, item)
        return {*items}


class Set(Container):
    def read(self, node):
        return {*node.set(self.name)}

    def add(self, node, item):
        node.set(self.name).add(item)

    def discard(self, node, item):
        node.set(self.name).remove(item)


class Map(Container):
    def read(self, node):
        return {*node.map(self.name).values()}

    def add(self, node, item):
        node.map(self.name)[str(item)] = item

    def discard(self, node, item):
        del node.map(self.name)[str(item)]


class Counter(Container):
    def _open(self, node):
        return node.counter(self.name)

    def read(self, node):
        return _digits(self._open(node).value, -2)

    def add(self, node, item):
        counter = self._open(node)
        (counter.decrement if item % 2 else counter.increment)(2**item)

    def remove(self, node, _=None):
        items = self.read(node)
        self._open(node).reset()
        return items


class Total(Counter):
    """A counter that is never reset, so that its parts pass through many processes."""

    CHANGES = ("add",)


class GrowOnlyCounter(Container):
    CHANGES = ("add",)

    def read(self, node):
        return _digits(node.open_value(self.name, GCounter).value, 2)

    def add(self, node, item):
        node.open_value(self.name, GCounter).increment(2**item)


class BoundedCounter(Container):
    CHANGES = ("add", "add", "add", "add", "add", "drop")

    def read(self, node):
        return _digits(node.bounded(self.name).value, 2)

    def add(self, node, item):
        with node.batch():
            node.bounded(self.name).increment(2**item + 1)
            node.bounded(self.name).decrement()


class MultiValueRegister(Container):
    CHANGES = ("add",)

    def read(self, node):
        return {*node.mvregister(self.name).value}

    def add(self, node, item):
        items = self.read(node)
        node.mvregister(self.name).set(item)
        return items


class Flags(Container):
    CHANGES = ("add", "add", "remove")

    def read(self, node):
        names = node.names(f"{self.name}/")
        return {int(name.rpartition("/")[2]) for name in names if node.flag(name).value}

    def add(self, node, item):
        node.flag(f"{self.name}/{item}").enable()

    def discard(self, node, item):
        node.flag(f"{self.name}/{item}").disable()


class NestedMap(Container):
    """An `ormap` with a counter and a set under one key."""

    def read(self, node):
        cart = node.ormap(self.name).map("cart")
        return _digits(cart.counter("total").value, 2) | {*cart.set("tags")}

    def add(self, node, item):
        cart = node.ormap(self.name).map("cart")
        if item % 3:
            cart.counter("total").increment(2**item)
        else:
            cart.set("tags").add(item)

    def remove(self, node, _=None):
        if items := self.read(node):
            del node.ormap(self.name)["cart"]
        return items


class Batch(Container):
    """A set and a counter that change together. A partial batch reads as the item -1."""

    CHANGES = ("add",)

    def _parts(self):
        return Set(f"{self.name} set"), Counter(f"{self.name} counter")

    def read(self, node):
        first, second = (part.read(node) for part in self._parts())
        return first | {-1} if first != second and node.readiness.ready else first

    def add(self, node, item):
        with node.batch():
            for part in self._parts():
                part.add(node, item)


def _cache(node, name: str) -> ReplicatedCache:
    """Open a cache as a backend would. Members recognize a cache by the prefix of its name."""
    return ReplicatedCache(node, f"cachelib {name}")


class FrameworkCache(Container):
    CHANGES = ("add", "add", "remove")

    def read(self, node):
        cache = _cache(node, self.name)
        return {*map(cache.get, cache.keys("*"))}

    def add(self, node, item):
        cache = _cache(node, self.name)
        (cache.put if item % 2 else cache.add)(str(item), item, 3000)

    def discard(self, node, item):
        _cache(node, self.name).delete(str(item))


class CachedCounter(Container):
    CHANGES = ("add", "add", "touch")

    def read(self, node):
        return _digits(_cache(node, self.name).get("hits") or 0, 2)

    def add(self, node, item):
        cache = _cache(node, self.name)
        if not cache.begin("hits", 2**item, 3000):
            cache.increase("hits", 2**item)

    def touch(self, node, _):
        _cache(node, self.name).touch("hits", 3000)


def _call(_node, function):
    return function()


class Sessions(Container):
    """A session for each item. Saving a session must not undo a concurrent logout."""

    CHANGES = ("add", "add", "remove", "save_all")

    @contextmanager
    def _serving(self, node):
        """Make the adapter use `node`. A trio node has no other threads to lock out."""
        with (
            patch.multiple(_Shared, node=node, started=node),
            patch.multiple(internal_api, call_locked=_call, write_unlimited=_call),
        ):
            yield

    def read(self, node):
        with self._serving(node):
            return {int(key) for key in node.map(self.name) if sessions.find(self.name, key)}

    def add(self, node, item):
        with self._serving(node):
            sessions.save(self.name, str(item), "user", 3000, None)

    def save_all(self, node, _):
        for item in sorted(self.read(node)):
            self.add(node, item)

    def discard(self, node, item):
        with self._serving(node):
            sessions.delete(self.name, str(item), 3000)
