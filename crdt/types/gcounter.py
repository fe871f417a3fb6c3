"""A grow-only counter. Each replica writes one part, whose payload is the replica's total.

The base class keeps two sums of the `_terms` of the parts: `VALUE`, and `MAGNITUDE`, which counts
both increments and decrements and serves the overflow check. The two are equal for this type.

All types share the merge, `Kernel.join` in `crdt/core/kernel.py`, to which this type adds only the
rule that a read sums the greatest total of each part.
"""

from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import Entry, Payload
from coterie.crdt.core.mutation_lock import value_mutator

from .counter import MAGNITUDE, MAX_COUNTER_TOTAL, VALUE, Counter, Terms, check_amount, check_total
from .replicated import Delta


class GCounter(Counter):
    """A grow-only counter.

    >>> a, b = GCounter("a"), GCounter("b")
    >>> delta = a.increment(5)
    >>> delta_of_b = b.increment(2)
    >>> b.merge(delta), b.value
    (True, 7)
    """

    KIND = 1
    NAME = "gcounter"
    __slots__ = ()

    @value_mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: The total would exceed 63 bits.
        """
        check_amount(n)
        if n == 0:
            return self._change([])
        full_key = self._prefix + self.replica.encode()
        if self._name_prefix in self._kernel.timed_names:
            # An expired counter's parts are hidden from `entries`, and reappear if another member
            # has extended the deadline. Use a new key, so that a hidden part stays intact.
            while full_key not in self._kernel.entries and self._kernel.live_writes(full_key):
                full_key += b"+"
        total = self._total(self._kernel.entries.get(full_key, ())) + n
        # Test a cheap upper bound first, and compute the exact value only near the limit.
        if self._magnitude_at_last_merge() + total > MAX_COUNTER_TOTAL:
            check_total(self.value + n)
        return self._write(full_key, total)

    @property
    def value(self) -> int:
        """The sum of all increments."""
        return self._sum(VALUE)

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        total = GCounter._total(entry)
        return (VALUE, total), (MAGNITUDE, total)

    @staticmethod
    def _total(entry: Entry) -> int:
        """Return the total increments of one part."""
        return max((payload for _, _, _, payload in entry), default=0)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload, which must be one replica's total."""
        if type(payload) is not int or not 0 <= payload <= MAX_COUNTER_TOTAL:
            raise CrdtError("malformed gcounter")
        return payload
