"""What a store refuses of its own program. It takes the same from other replicas: else they would
never agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from .errors import OverLimit, StoreFull
from .fragment import Entry, NewWrite
from .values import pack


@dataclass(kw_only=True)
class Limits:
    """The limits of one store. None and an empty text mean that there is none."""

    key: int | None = None
    """The most bytes of a key with its names."""
    value: int | None = None
    """The most bytes of a payload."""
    full: Callable[[], str] = lambda: ""
    """Says why no more can be kept; then only what makes the store smaller is accepted."""

    def check(self, entries: Mapping[bytes, Entry], writes: Iterable[NewWrite]) -> None:
        """`OverLimit` when one of these writes is not accepted; `StoreFull` for want of room."""
        full = self.full()
        for key, payload, _ in writes:
            if self.key is not None and len(key) > self.key:
                raise OverLimit(f"a key of {len(key)} bytes is longer than max_key, {self.key}")
            if self.value is None and not full:
                continue
            size, before = len(pack(payload)), entries.get(key, ())
            if self.value is not None and size > self.value:
                raise OverLimit(f"a value of {size} bytes is larger than max_value, {self.value}")
            if full and size > sum(len(pack(write[3])) for write in before):
                raise StoreFull(f"{full}: only deletes and smaller values are accepted")
