"""Size limits on local writes.

The limits do not apply to writes received from other replicas, because rejecting such writes would
prevent convergence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from .errors import OverLimit, StoreFull
from .fragment import PAYLOAD, Entry, NewWrite
from .values import pack


@dataclass(kw_only=True)
class WriteLimits:
    """The write limits of one store."""

    key: int | None = None
    """Maximum size of a key in bytes, including its path. None means unlimited."""
    value: int | None = None
    """Maximum size of a payload in bytes. None means unlimited."""
    full: Callable[[], str] = lambda: ""
    """Returns why the store is full, or "" if it is not. A full store rejects growing writes."""

    def check(self, entries: Mapping[bytes, Entry], writes: Iterable[NewWrite]) -> None:
        """Raise `OverLimit` if a write exceeds a limit, or `StoreFull` if it grows a full store."""
        full_reason = self.full()
        for key, payload, _ in writes:
            if self.key is not None and len(key) > self.key:
                raise OverLimit(
                    f"a key of {len(key)} bytes exceeds the max_key limit of {self.key}"
                )
            if self.value is None and not full_reason:
                continue
            size = len(pack(payload))
            if self.value is not None and size > self.value:
                raise OverLimit(
                    f"a value of {size} bytes exceeds the max_value limit of {self.value}"
                )
            replaced = entries.get(key, ())
            if full_reason and size > sum(len(pack(write[PAYLOAD])) for write in replaced):
                raise StoreFull(f"{full_reason}: only deletes and smaller values are accepted")
