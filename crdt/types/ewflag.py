"""An enable-wins flag: an observed-remove set whose only element is stored under the empty key.

All types share the merge, `Kernel.join` in `crdt/core/kernel.py`, to which this type adds only the
rule that the flag is enabled while any write survives.
"""

from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import Payload
from coterie.crdt.core.mutation_lock import value_mutator

from .replicated import Delta, Replicated


class EWFlag(Replicated):
    """An enable-wins flag: a boolean in which an enable wins over a concurrent disable.

    >>> a = EWFlag("a")
    >>> delta = a.enable()
    >>> b = a.fork("b")
    >>> delta = a.disable()
    >>> delta = b.enable()  # Concurrent with the disable.
    >>> a.merge(b), a.value
    (True, True)
    """

    KIND = 4
    NAME = "flag"
    __slots__ = ()

    @value_mutator()
    def enable(self) -> Delta:
        """Enable the flag, and return the delta."""
        return self._write(self._prefix, None)

    @value_mutator()
    def disable(self) -> Delta:
        """Undo every enable that this replica has seen, and return the delta."""
        return self._change([], [self._prefix] if self.value else [])

    @property
    def value(self) -> bool:
        """Whether the flag is enabled."""
        return bool(self._entry(b""))

    def __bool__(self) -> bool:
        return self.value

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload. It must be None, since any write enables the flag."""
        if payload is not None:
            raise CrdtError("malformed flag")
        return None
