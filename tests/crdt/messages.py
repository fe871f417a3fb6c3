"""Builds store messages with chosen leaves."""

from collections.abc import Mapping
from typing import Any

import msgpack

from coterie.crdt.core.codec import FORMAT, encode
from coterie.crdt.core.context import CausalContext, Span
from coterie.crdt.core.fragment import NO_KEY_CONTEXT, Entry, Fragment, KeyContext
from coterie.crdt.store.formats import STORE
from coterie.crdt.store.store import Store


def message(store: Store, keys: Mapping[bytes, tuple[Span, ...]]) -> bytes:
    """Encode the current state of `keys` in `store`, each covering the given dots."""
    return encode_message(
        store.context, {key: store.leaf(key, spans) for key, spans in keys.items()}
    )


def encode_message(
    known: CausalContext, leaves: Mapping[bytes, tuple[Entry, KeyContext]] | None = None
) -> bytes:
    """Encode a message with the context `known` and the given `leaves`."""
    leaves = leaves or {}
    entries = {key: entry for key, (entry, _) in leaves.items() if entry}
    key_contexts = {
        key: key_context
        for key, (entry, key_context) in leaves.items()
        if key_context != NO_KEY_CONTEXT or not entry
    }
    return encode(STORE, Fragment(entries, known, key_contexts))


def body(kind: int, *columns: Any, names: Any = ("a",)) -> bytes:
    """Encode a delta from (known, live, keys, stamps, payloads, marks), padding with []."""
    padded = [*columns, *[[] for _ in range(6 - len(columns))]]
    data: bytes = msgpack.packb([kind, list(names), False, *padded])
    return bytes([FORMAT]) + data
