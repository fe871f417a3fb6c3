"""Decodes the leaf records of release 0.2.0 quickly.

In that release, a joining member saved every leaf as an encoded fragment with one write and an
extra context. The general decoder can read such a record, but it is slow for a whole store of them,
and it creates a separate context for each leaf. A store saves a compact record and a range record
instead, unless only a few leaves share the extra context.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from coterie.crdt.core.codec import FORMAT, require, unpack_payloads
from coterie.crdt.core.context import CausalContext
from coterie.crdt.core.values import unpack_all

from .formats import STORE, decode_fragment

EncodedContext = tuple[object, ...]
"""The replica names and the encoded spans of an extra context. Equal tuples mean equal contexts."""


class OldLeaves(NamedTuple):
    """The result of `OldLeafDecoder.decode`."""

    writes: dict[bytes, list[Any]]
    """The write of each leaf in the old form, by key. The caller must validate the writes."""
    extra_contexts: dict[bytes, CausalContext]
    """The extra context of each of these leaves."""
    other_records: list[bytes]
    """The records that need the general decoder."""


class OldLeafDecoder:
    """Decodes the old leaf records of one store. Leaves with equal contexts share one object."""

    def __init__(self) -> None:
        self._contexts: dict[EncodedContext, CausalContext] = {}

    def decode(self, records: Mapping[bytes, bytes]) -> OldLeaves:
        """Decode those of the untrusted fragment `records` that have the old form."""
        version_byte = bytes([FORMAT])
        candidates = {key: record for key, record in records.items() if record[:1] == version_byte}
        # The version byte is also a valid msgpack integer, so each record decodes as two values.
        # Release 0.9.0 could save thousands of gaps in each record, so unpack one at a time.
        bodies = (unpack_all([record], 2)[1] for record in candidates.values())
        writes: dict[bytes, list[Any]] = {}
        extra_contexts: dict[bytes, CausalContext] = {}
        for key, body in zip(candidates, bodies, strict=True):
            parsed = _parse_leaf(key, body)
            if parsed is None:
                continue
            write, encoded_context = parsed
            if encoded_context not in self._contexts:
                fragment = decode_fragment(records[key])
                self._contexts[encoded_context] = fragment.key_contexts[key].beyond
            writes[key] = write
            extra_contexts[key] = self._contexts[encoded_context]
        other_records = [record for key, record in records.items() if key not in writes]
        return OldLeaves(writes, extra_contexts, other_records)


def _parse_leaf(key: bytes, body: Any) -> tuple[list[Any], EncodedContext] | None:
    """Return the write and the extra context in `body`, or None unless it has the old form.

    `body` is an unpacked fragment, whose fields `core/codec.py` describes.
    """
    match body:
        # The fragment is no full state, and has one timestamp and one key context.
        case [kind, [*replicas], False, known, live, _, [stamp], payloads, [key_context]]:
            if kind != STORE or known != live:
                return None
            match live, key_context:
                # There is one live dot, and the key context covers no dead dots.
                case [int(index), counter, 0], [bytes(context_key), [], [*spans]]:
                    if context_key != key or not 0 <= index < len(replicas):
                        return None
                    encoded_context = (*replicas, *spans)
                    require(set(map(type, encoded_context)) <= {str, int})
                    (payload,) = unpack_payloads(payloads, 1)
                    return [stamp, replicas[index], counter, payload], encoded_context
    return None
