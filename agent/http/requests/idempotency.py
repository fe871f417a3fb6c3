"""Writes that clients may repeat, or make on a condition.

A request with an ``Idempotency-Key`` is carried out once, however often it comes.

A client repeats a request when it got no answer, or a status like 503. It gets the same answer
again, and the change is not made again. The header is that of the IETF draft
`draft-ietf-httpapi-idempotency-key-header`.

With a data directory, the record of a request is saved in the same transaction as its change. So
after a crash both are there, or neither. And the record is replicated in one batch with the change:
a client that repeats the request at another agent gets the same answer, if the change is there.

Conditional requests (RFC 9110, section 13): a value has an ETag, which is a hash of its answer. A
client that sends it back in ``If-Match`` changes the value only if this agent still has what the
client has read, and ``If-None-Match: *`` makes a value or an entry only where there is none. The
check and the change are one step here. Other agents may write at the same time: the type decides
what comes of that, as for any concurrent writes.
"""

from __future__ import annotations

import json
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from coterie.agent.http.requests.problems import Problem
from coterie.crdt import LWWMap
from coterie.crdt.store import INTERNAL
from coterie.node import internal_api as inner
from coterie.node.node import Node

REQUESTS_MAX = 100_000
"""The most requests that are remembered."""

REMEMBERED_SECONDS = 86400.0
"""Seconds for which a request is remembered."""

SHARED = INTERNAL + "requests"
"""The name of the map in which agents tell each other of requests."""

SHARED_SECONDS = 3600.0
"""Seconds for which others know of a request: longer than a client goes on trying."""

CONTENT_BYTES_MAX = 256
"""The longest answer that is kept. Longer ones repeat what the request has, or a whole set."""

BATCHED_BYTES_MAX = 500_000
"""The longest body of a request that other agents know of: half of a batch."""

WAITS = (b"acks", b"timeout")
"""The parameters that say what the client waits for: a repetition may have others."""

HASH_BYTES = 16

RECORDS = b"r"
"""The first byte of our records among those of the node."""

Content = Mapping[str, Any] | None
"""An answer; None for one that is made anew."""

Note = Callable[[Content], None]
"""Tells the other agents of the answer."""


class Record(NamedTuple):
    at: int
    """When, in seconds since 1970."""
    request: bytes
    """A hash of its method, path and body."""
    content: bytes
    """Its answer, or nothing for one that is made anew."""

    def packed(self) -> bytes:
        return self.at.to_bytes(8, "big") + self.request + self.content

    @classmethod
    def parse(cls, data: bytes) -> Record:
        """The record that `packed` gave."""
        end = 8 + HASH_BYTES
        return cls(int.from_bytes(data[:8], "big"), data[8:end], data[end:])


class CarriedOut:
    """The requests with a key that this agent has carried out, the oldest first."""

    def __init__(self, node: Node) -> None:
        self._node = node
        recovered = (
            (key.removeprefix(RECORDS), Record.parse(data))
            for key, data in inner.records(node).items()
            if key.startswith(RECORDS)
        )
        self._records = OrderedDict(sorted(recovered, key=lambda item: item[1].at))
        self._under_way: set[bytes] = set()

    async def once(self, request: Request, act: Callable[[], Awaitable[Content]]) -> Content:
        """Carry out a request and return its answer; only the answer when that was done before.

        What `act` changes in the replicated data it has to change in its last step, without waiting
        after it: the record is saved together with that.
        """
        header = request.headers.get("idempotency-key")
        if header is None:
            return await act()
        if not header:
            raise Problem(400, "Idempotency-Key: it is empty, as if a variable was not set")
        key, this = await _hashes(request, header)
        if key in self._under_way:
            raise Problem(409, "the first request with this Idempotency-Key is still carried out")
        self._forget_old()
        record = self._records.get(key) or self._known_to_others(key)
        if record is None:
            self._under_way.add(key)
            try:
                content = await act()
            finally:
                self._under_way.discard(key)
            self._remember(key, this, content)
            return content
        if record.request != this:
            raise Problem(422, "another request had this Idempotency-Key")
        return json.loads(record.content) if record.content else None

    async def note(self, request: Request) -> Note | None:
        """A function that tells the other agents of a request that is carried out, to be called in
        one batch with its change; None if the request has no key, or is too large for a batch.
        """
        header = request.headers.get("idempotency-key")
        if header is None or len(await request.body()) > BATCHED_BYTES_MAX:
            return None
        return partial(self._tell, *await _hashes(request, header))

    def _known_to_others(self, key: bytes) -> Record | None:
        shared = inner.peer(self._node).store.open(SHARED, LWWMap).get(key)
        return Record.parse(shared) if isinstance(shared, bytes) else None

    def _tell(self, key: bytes, request: bytes, content: Content) -> None:
        shared = inner.peer(self._node).store.open(SHARED, LWWMap)
        if len(shared) < REQUESTS_MAX:
            shared.put(key, _record(request, content).packed(), ttl=SHARED_SECONDS)

    def _remember(self, key: bytes, request: bytes, content: Content) -> None:
        self._records[key] = record = _record(request, content)
        inner.save(self._node, RECORDS + key, record.packed())

    def _forget_old(self) -> None:
        """Forget the requests that are too many or too old."""
        now = time.time()
        while self._records:
            key, record = next(iter(self._records.items()))
            if len(self._records) <= REQUESTS_MAX and now - record.at < REMEMBERED_SECONDS:
                return
            del self._records[key]
            inner.save(self._node, RECORDS + key, None)


async def _hashes(request: Request, header: str) -> tuple[bytes, bytes]:
    """The hashes of a request's key, and of the request itself."""
    path = request.scope["path"].encode("utf-8", "surrogateescape")
    query = request.scope.get("query_string", b"").decode("latin-1")
    pairs = parse_qsl(query, keep_blank_values=True, errors="surrogateescape")
    given = [tuple(text.encode("utf-8", "surrogateescape") for text in pair) for pair in pairs]
    meant = repr([pair for pair in sorted(given) if pair[0] not in WAITS]).encode()
    this = _hash(request.method.encode(), path, meant, await request.body())
    return _hash(header.encode()), this


def _record(request: bytes, content: Content) -> Record:
    text = json.dumps(content).encode() if content is not None else b""
    return Record(int(time.time()), request, text if len(text) <= CONTENT_BYTES_MAX else b"")


def _hash(*parts: bytes) -> bytes:
    """A hash of these parts, each with its length."""
    whole = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
    return blake2b(whole, digest_size=HASH_BYTES).digest()


def etag(body: bytes) -> str:
    return f'"{blake2b(body, digest_size=8).hexdigest()}"'


def tagged(request: Request, response: Response) -> Response:
    """An answer with its ETag; 304 if the client has it already. A long answer that comes in pieces
    has none.
    """
    if isinstance(response, StreamingResponse):
        return response
    tag = etag(bytes(response.body))
    known = request.headers.get("if-none-match")
    if known is not None and _has(known.replace("W/", ""), tag):
        return Response(status_code=304, headers={"ETag": tag})
    response.raw_headers.append((b"etag", tag.encode()))
    return response


def check(
    request: Request, read: Callable[[], Response], is_there: Callable[[], bool] = lambda: True
) -> None:
    """Refuse a change with 412 if its conditions do not hold for what `read` gives now.

    A name that was never used reads as empty, and has an ETag. `is_there` tells whether it is used.
    """
    wanted, unwanted = (request.headers.get(name) for name in ("if-match", "if-none-match"))
    if wanted is None and unwanted is None:
        return
    tag = None
    try:
        response = read()
    except Problem as problem:
        if problem.status != 404:
            raise
        found = False
    else:
        found = is_there()
        if not isinstance(response, StreamingResponse):  # a long answer has no ETag
            tag = etag(bytes(response.body))
    if wanted is not None and not _has(wanted, tag, found=found):
        raise Problem(412, "If-Match: the agent has another value, or none")
    if unwanted is not None and _has(unwanted.replace("W/", ""), tag, found=found):
        raise Problem(412, "If-None-Match: the agent has this value")


def _has(header: str, tag: str | None, *, found: bool = True) -> bool:
    """Whether a list of tags has this one; ``*`` stands for that of anything that was `found`."""
    return found if header.strip() == "*" else tag in [each.strip() for each in header.split(",")]
