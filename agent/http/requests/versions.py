"""The versions with which the dashboard makes sure that an edit overwrites nothing unseen.

An ETag does not do: it describes the body of a route, so it would cover a whole ormap for one
nested value, and a whole map for a question about its size. A version describes one value or one
entry of a map, at any depth. It has the target's store key without the name, so it can never refer
to another name than that of the request.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b
from secrets import randbits
from typing import Any

from starlette.requests import Request

from coterie.agent.http.requests.problems import Problem
from coterie.crdt import CrdtError, LWWMap, ORMap, ORSet, Store
from coterie.crdt.core.expiry import latest_payload
from coterie.crdt.core.fragment import dot_of
from coterie.crdt.core.keys import encode_component, encode_key, split
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import DELETED, is_expiring, value_of

VERSION_HEADER = "coterie-version"

MAX_LISTED_KEYS = 256
"""Up to this size, a version describes a collection's writes, and so outlasts a restart."""


def version_of(store: Store, key: bytes) -> str:
    """Return the version of the value or the map entry with the store key `key`."""
    _, name_end = split(key, 0)
    digest = blake2b(ascii(_shown_state(store, key)).encode(), digest_size=8).hexdigest()
    return f"{urlsafe_b64encode(key[name_end:]).decode()}.{digest}"


def _shown_state(store: Store, key: bytes) -> Any:
    """Return what the dashboard shows of `key` before an edit or a deletion."""
    *_, last = walk(key, TYPES)
    store.apply_deadlines([key[: split(key, 0)[1]]])
    payload = latest_payload(store.entries.get(key, ()), store.clock)
    if last.end < len(key):
        return None if payload is DELETED else (value_of(payload), is_expiring(payload))
    value = TYPES[last.kind.KIND].view_of(store, key, (last.kind.KIND, len(key)))
    # A deletion also removes the values of the same name and another type.
    name = key[:-1]
    if isinstance(value, LWWMap | ORMap | ORSet):
        return _contents(store, name)
    has_namesakes = store.count(name) > store.count(key)
    return value.value, is_expiring(payload), has_namesakes and _contents(store, name)


class _ChangeCount:
    """Counts the changes under a prefix. The key index keeps it current, and may discard it."""

    def __init__(self) -> None:
        self.count = randbits(64)
        """It starts anywhere, so that no later counter repeats a version of an earlier one."""

    def update(self, _key: bytes, /) -> None:
        self.count += 1

    def __len__(self) -> int:
        return 1


def _contents(store: Store, prefix: bytes) -> object:
    """Return a value that changes with any key under `prefix`, at a cost that has a limit."""
    count = store.count(prefix)
    match store.key_index.aggregate(prefix, _ChangeCount, MAX_LISTED_KEYS):
        case _ChangeCount() as changes:
            return count, changes.count
        case keys:
            return [(key, [*map(dot_of, store.entries.get(key, ()))]) for key in keys]


def check_version(request: Request, store: Store, name: str) -> None:
    """Raise a 412 `Problem` if `request` has a version of `name` that is no longer current."""
    if (version := request.headers.get(VERSION_HEADER)) is None:
        return
    try:
        key = encode_component(encode_key(name)) + urlsafe_b64decode(version.partition(".")[0])
        is_current = version == version_of(store, key)
    except CrdtError, ValueError:
        raise Problem(400, "the version must be one that the agent has returned") from None
    if not is_current:
        raise Problem(412, "the value has changed since you opened it")
