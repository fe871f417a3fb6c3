"""Registers, each replaced as a whole, and the map that has one under each key.

A register has one leaf, whose payload is the value. A write replaces the writes that it has seen,
and concurrent writes live side by side. A `MVRegister` shows all of them, a `LWWRegister` only the
one with the greatest `(timestamp, replica)`, which comes first. It keeps the others too until the
next write. If the merge dropped them, its result would depend on the order of merges, because a map
can remove the register, and a removal takes only the writes that it has seen.

In a `LWWMap` each entry is such a leaf. A delete is a write like any other, of the payload
`DELETED`, and stays as a tombstone until garbage collection.

References: Shapiro et al., "A comprehensive study of convergent and commutative replicated data
types" (2011), section 3.2; Preguiça et al., "Dotted version vectors" (2012).
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, Mapping, Sequence, ValuesView
from heapq import nsmallest
from operator import length_hint

from .clock import MAX_TIMESTAMP
from .errors import CrdtError
from .expiry import end_of, is_over, latest
from .fragment import Payload
from .keys import MAX_KEY_BYTES, after_prefix, decode_key, encode_key
from .mutation_lock import changes
from .replicated import Delta, Replicated
from .schema import Kind
from .values import (
    DELETED,
    ENDING,
    SCALARS,
    SMALL_TEXT,
    Timed,
    Value,
    check_timed,
    check_value,
    detached,
    normalise,
    pack,
)


class LWWRegister(Replicated):
    """A last-writer-wins register: of concurrent writes, the one with the latest stamp is read.

    >>> a = LWWRegister("a")
    >>> b = a.fork("b")
    >>> change = a.set("draft")
    >>> change = b.set("final")
    >>> a.merge(b), a.value  # the later write
    (True, 'final')
    """

    KIND = 5
    NAME = "register"
    STAMPED = True
    __slots__ = ()

    @changes()
    def set(self, value: Value, ttl: float | None = None) -> Delta:
        """Replace the value; with `ttl`, for that many seconds. `TypeError` or `ValueError` for a
        value or time that cannot be carried; nothing is changed then.
        """
        normal = normalise(value)
        if ttl is not None:
            normal = self._ending(self._prefix, pack(normal), ttl)
        entry = self._entry(b"")
        return self._write(self._prefix, normal, self.clock.tick(entry[0][0] if entry else 0))

    @property
    def value(self) -> Value:
        """The value of the latest write that has not ended; None when there is none."""
        value = latest(self._entry(b""), self.clock)
        return None if value is DELETED else detached(value)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """A value, perhaps with an end."""
        return check_timed(payload) if type(payload) is Timed else check_value(payload)


class MVRegister(Replicated):
    """A multi-value register: concurrent writes are all read, until the next write replaces them.

    >>> a = MVRegister("a")
    >>> b = a.fork("b")
    >>> change = a.set("tea")
    >>> change = b.set("coffee")
    >>> a.merge(b), a.value
    (True, ['tea', 'coffee'])
    >>> change = a.set("both")  # it has seen them
    >>> a.value
    ['both']
    """

    KIND = 6
    NAME = "mvregister"
    __slots__ = ()

    @changes()
    def set(self, value: Value) -> Delta:
        """Replace all values that this replica has seen. `TypeError` or `ValueError` for a value
        that cannot be carried; nothing is changed then.
        """
        return self._write(self._prefix, normalise(value))

    @property
    def value(self) -> list[Value]:
        """The concurrent values in order of their encoding, without duplicates."""
        entry = self._entry(b"")
        values = {pack(payload): payload for _, _, _, payload in entry}
        return [detached(values[encoded]) for encoded in sorted(values)]


Key = str | bytes


class LWWMap(Replicated, Mapping[Key, Value]):
    """A map from `str` or `bytes` to plain values, iterated in key order.

    >>> a = LWWMap("a")
    >>> b = a.fork("b")
    >>> a["theme"] = "dark"
    >>> b["theme"] = "light"
    >>> a.merge(b), a["theme"]  # the later write
    (True, 'light')
    """

    KIND = 8
    NAME = "map"
    STAMPED = True
    __slots__ = ()

    @changes()
    def put(self, key: Key, value: Value, ttl: float | None = None) -> Delta:
        """Set one entry; with `ttl`, for that many seconds. `TypeError` or `ValueError` for a key,
        value or time that cannot be carried; nothing is changed then.
        """
        full, normal = self._prefix + encode_key(key), normalise(value)
        kernel = self._kernel
        if ttl is not None:
            normal = self._ending(full, pack(normal), ttl)
        entry = kernel.entries.get(full)
        return self._write(full, normal, kernel.clock.tick(entry[0][0] if entry else 0))

    @changes()
    def update(self, mapping: Mapping[Key, Value], ttl: float | None = None) -> Delta:
        """Set many entries with one delta; none of them when one cannot be carried."""
        if not isinstance(mapping, Mapping):
            raise TypeError(f"update takes a mapping, not {type(mapping).__name__}")
        prefix, entries = self._prefix, self._kernel.entries
        values = {prefix + encode_key(key): normalise(value) for key, value in mapping.items()}
        if ttl is not None:
            end = end_of(ttl, self.clock)
            values = {key: Timed.of(end, pack(value)) for key, value in values.items()}
            for key in values:
                self._kernel.will_end(key, end)
        held = [entries.get(key) for key in values]
        stamps = self.clock.ticks([entry[0][0] if entry else 0 for entry in held])
        return self._change(list(zip(values, values.values(), stamps, strict=True)))

    @changes()
    def delete(self, key: Key) -> Delta:
        """Delete one entry; `KeyError` when the map has none under `key`."""
        full = self._prefix + encode_key(key)
        entry = self._kernel.entries.get(full)
        if entry is None or latest(entry, self.clock) is DELETED:
            raise KeyError(key)
        return self._write(full, DELETED, self.clock.tick(entry[0][0]))

    def __setitem__(self, key: Key, value: Value) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        self.delete(key)

    def __getitem__(self, key: Key) -> Value:
        try:
            entry = self._kernel.entries[self._prefix + encode_key(key)]
        except (TypeError, ValueError, KeyError):  # also for what cannot be a key
            raise KeyError(key) from None
        value = entry[0][3]
        if type(value) in SCALARS:
            return value
        value = latest(entry, self.clock)
        if value is DELETED:
            raise KeyError(key)
        return detached(value)

    def __contains__(self, key: object) -> bool:
        try:
            entry = self._entry(encode_key(key))  # type: ignore[arg-type]  # anything may be asked
        except (TypeError, ValueError):
            return False
        return latest(entry, self.clock) is not DELETED

    def __iter__(self) -> Iterator[Key]:
        return map(decode_key, self._keys())

    def __len__(self) -> int:
        return self._kernel.count(self._prefix)

    def items(self) -> ItemsView[Key, Value]:
        """The entries. One that is deleted during the iteration is left out."""
        return _Items(self)

    def values(self) -> ValuesView[Value]:
        """The values. One that is deleted during the iteration is left out."""
        return _Values(self)

    def range(
        self, start: Key | None = None, stop: Key | None = None
    ) -> Iterator[tuple[Key, Value]]:
        """The entries with start <= key < stop, in key order. The keys are those at the call, each
        with its value at the time when the iterator reaches it.
        """
        return self._entries(self._kernel.order.listed(*self._bounds(start, stop)))

    def walk(
        self, start: Key | None = None, stop: Key | None = None
    ) -> Iterator[tuple[Key, Value]]:
        """Like `range`, for a slow reader: others may write in between. Entries that come or go
        meanwhile may be among these or not.
        """
        return self._entries(self._kernel.order.walk(*self._bounds(start, stop)))

    def prefix(self, prefix: Key) -> Iterator[tuple[Key, Value]]:
        """The entries whose key starts with `prefix`, in key order."""
        low = self._prefix + encode_key(prefix)
        return self._entries(self._kernel.order.listed(low, after_prefix(low)))

    def ends_at(self, key: Key) -> float | None:
        """When an entry ends, in seconds since 1970; None when it stays. `KeyError` when there is
        none.
        """
        for _, _, _, payload in self._entry(encode_key(key)):
            if not is_over(payload, self.clock):
                if payload is DELETED:
                    break
                return payload.end / 10 if type(payload) in ENDING else None
        raise KeyError(key)

    def oldest(self, number: int) -> list[Key]:
        """The keys that were written longest ago, that many of them, in that order."""
        entries, prefix = self._kernel.entries, self._prefix
        keys = nsmallest(number, self._keys(), key=lambda key: entries[prefix + key][0][0])
        return [decode_key(key) for key in keys]

    @property
    def value(self) -> dict[Key, Value]:
        """The entries, in key order."""
        return dict(self.range())

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """The key is that of an entry."""
        decode_key(key)
        return cls

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """The payload is a value, or one with an end, or `DELETED`."""
        if type(payload) is Timed:
            return check_timed(payload)
        return payload if payload is DELETED else check_value(payload)

    @classmethod
    def checked(
        cls, keys: Sequence[bytes], stamps: Sequence[int], payloads: Sequence[Payload]
    ) -> Sequence[Payload]:
        """As in every type, but small plain entries are checked all at once: ten times faster."""
        if keys and not _usual(keys, payloads):
            return super().checked(keys, stamps, payloads)
        if keys and not 0 < min(stamps) <= max(stamps) <= MAX_TIMESTAMP:
            raise CrdtError("malformed map: a time stamp out of range")
        return payloads

    def _bounds(self, start: Key | None, stop: Key | None) -> tuple[bytes, bytes | None]:
        low = self._prefix + (b"" if start is None else encode_key(start))
        high = after_prefix(self._prefix) if stop is None else self._prefix + encode_key(stop)
        return low, high

    def _entries(self, keys: Iterable[bytes]) -> Iterator[tuple[Key, Value]]:
        """The entries under these keys. One may be gone when the iterator is there."""
        cut, entries, clock = len(self._prefix), self._kernel.entries, self.clock
        for key in keys:
            value = latest(entries.get(key, ()), clock)
            if value is not DELETED:
                yield decode_key(key[cut:]), detached(value)


class _Items(ItemsView[Key, Value]):
    _mapping: LWWMap

    def __iter__(self) -> Iterator[tuple[Key, Value]]:
        return self._mapping.range()


class _Values(ValuesView[Value]):
    _mapping: LWWMap

    def __iter__(self) -> Iterator[Value]:
        return (value for _, value in self._mapping.range())


def _usual(keys: Sequence[bytes], payloads: Sequence[Payload]) -> bool:
    """Whether all keys are ASCII, and all values small and normalised already."""
    return (
        min(keys)[:1] == max(keys)[:1] == b"\x01"
        and b"".join(keys).isascii()
        and max(map(len, keys)) <= MAX_KEY_BYTES
        and set(map(type, payloads)) <= SCALARS
        and max(map(length_hint, payloads)) < SMALL_TEXT  # 0 for what is no text
    )
