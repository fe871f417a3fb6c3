"""Keeps a cache group only while it is in use. A program may have a group for each customer."""

from collections import OrderedDict
from weakref import ref

from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.concurrency.private_apis import remove_dead_reference
from coterie.node.coordination.cache import CachedValues

MAX_UNUSED_SIZES = 10_000
"""Maximum number of unused groups whose `size` is remembered."""


@uninterrupted
class CacheGroups:
    """The groups of a node. A group is in use while it has a `Cache`, or entries to invalidate.

    `Node.cache` takes no lock, and two `CachedValues` of one group would not both receive the
    invalidations. A `WeakValueDictionary` cannot rule that out, because its `setdefault` is not
    atomic.
    """

    def __init__(self) -> None:
        self._groups: dict[str, ref[CachedValues]] = {}
        self._sizes: OrderedDict[str, int] = OrderedDict()
        """The sizes that the application has set, with the most recently used group last."""

    def __bool__(self) -> bool:
        return bool(self._groups)

    def open(self, group: str, size: int | None) -> CachedValues:
        """Return the entries of `group`, and set their `size` unless it is None."""
        created = CachedValues(group)
        created.size = self._sizes.get(group, created.size)
        while (values := self._groups.setdefault(group, ref(created))()) is None:
            remove_dead_reference(self._groups, group)
        if size is not None:
            values.size = size
            self._sizes[group] = size
        return values

    def values(self) -> list[CachedValues]:
        """Return the groups that are in use."""
        references = self._groups.copy().values()
        return [values for reference in references if (values := reference()) is not None]

    def forget_unused(self) -> None:
        """Drop what remains of the unused groups, except for the latest sizes. Node thread only."""
        used = []
        for group, reference in self._groups.copy().items():
            if reference() is not None:
                used.append(group)
                continue
            remove_dead_reference(self._groups, group)
            if group in self._sizes:
                self._sizes.move_to_end(group)
        used = [group for group in used if group in self._sizes]
        for group in used:
            self._sizes.move_to_end(group)
        while len(self._sizes) > MAX_UNUSED_SIZES + len(used):
            self._sizes.popitem(last=False)
