"""Endpoints: how they are found, what they read of a request, and how they refuse it."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.agent.access import tokens
from coterie.agent.consul.blocking_queries import Found
from coterie.node.service_definitions import squeezed

BASE = "/v1/"

KEYS = "kv/"
"""The only path with a name where that may be empty: then it is about all keys."""


@dataclass(slots=True)
class Request:
    """A request that has come whole."""

    method: str
    target: str
    """The path and the query, as they were sent."""
    headers: Mapping[str, str]
    """By name in lower case."""
    body: bytes
    until_gone: Callable[[], Awaitable[object]]
    """Returns when the client has closed."""
    scheme: str = "http"


@dataclass(slots=True)
class Response:
    """What a client gets."""

    status: int
    body: bytes
    kind: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)


class Refused(Exception):  # noqa: N818  (a client reads it as an answer)
    """A request that is not answered as asked. The reason is plain text, as clients expect."""

    def __init__(self, status: int, why: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(why)
        self.status = status
        self.headers = headers or {}


TRUTHS = {
    spelled: truth
    for truth, words in ((True, ("1", "t", "true")), (False, ("0", "f", "false")))
    for word in words
    for spelled in (word, word.upper(), word.capitalize())
}
"""The values that say yes or no, as programs in Go read them."""


@dataclass(frozen=True, slots=True)
class ConsulQuestion:
    """What an endpoint is asked."""

    method: str
    name: str
    """The rest of the path: a service, an id, a key. It may have slashes."""
    params: Mapping[str, list[str]]
    body: bytes = b""

    def has(self, name: str) -> bool:
        """Whether a parameter is there, whatever its value is: ``?raw``."""
        return name in self.params

    def on(self, name: str) -> bool:
        """Whether a switch is on: with a true value, or with none."""
        return self.has(name) and (not self.one(name) or self.truth(name))

    def truth(self, name: str) -> bool:
        """A parameter that says yes or no; `Refused` for anything else."""
        text = self.one(name)
        if text not in TRUTHS:
            raise Refused(
                400, f"Invalid value for {name}: {text[:200]!r} is neither true nor false"
            )
        return TRUTHS[text]

    def one(self, name: str) -> str:
        """A parameter, the first one of several, or an empty text."""
        return self.params.get(name, [""])[0]

    def all(self, name: str) -> list[str]:
        """A parameter that may come several times."""
        return [value for value in self.params.get(name, ()) if value]

    def fields(self) -> dict[str, Any]:
        """The object in the body, whatever the client says of its type, by `squeezed` keys."""
        try:
            content = json.loads(self.body or b"{}")
        except ValueError as error:
            raise Refused(400, f"Request decode failed: the body is no JSON: {error}") from None
        return squeezed_keys(content, "the body")


def squeezed_keys(content: Any, what: str) -> dict[str, Any]:
    """An object with its keys as `squeezed` has them, since clients spell them in many ways. None
    is an empty one.
    """
    if not isinstance(content, dict | None):
        raise Refused(400, f"Request decode failed: {what} is no object")
    return {squeezed(key): value for key, value in (content or {}).items() if value is not None}


About = Callable[["ConsulQuestion"], tuple[str, ...]]
"""Names that a question is about."""


class Endpoint(NamedTuple):
    """How a path is answered."""

    answer: Callable[[ConsulQuestion], Found | Awaitable[Found]]
    topics: About | None = None
    """What the answer depends on, where a client may wait for another one."""
    by_hash: bool = False
    """Whether it then sends the hash of the last answer, in place of an index."""
    scope: tokens.Scope = "read"
    """What a token has to allow, where the agent asks for one."""
    about: About | None = None
    """The names that the prefix of a token has to fit, all of them; None: no prefix will do."""


def always(*names: str) -> About:
    """The same names, whatever the question is."""
    return lambda _: names


Endpoints = Mapping[str, Endpoint]
"""By method and path, as ``GET health/service/``. One that ends with a slash has a name behind it;
``*`` is any method."""


class Routes:
    """Finds the endpoint for a request."""

    def __init__(self, *parts: Endpoints) -> None:
        self._paths: dict[str, dict[str, Endpoint]] = {}
        for part in parts:
            for place, endpoint in part.items():
                method, path = place.split(" ")
                self._paths.setdefault(path, {})[method] = endpoint
        self._slashes = max(path.count("/") for path in self._paths)

    def find(self, method: str, path: str) -> tuple[Endpoint, str]:
        """The endpoint, and the name behind its path; `Refused` when there is none."""
        if not path.startswith(BASE):
            page = "the agent's own page is at its --http address"
            raise Refused(
                404, f"Consul's interface is below {BASE}, and {path[:200]!r} is not; {page}"
            )
        path = path.removeprefix(BASE)
        places = _places(path, self._slashes)
        found = next((place for place in places if place[0] in self._paths), None)
        if found is None:
            one, two = path.partition("/")[0], "/".join(path.split("/")[:2])
            missing = 404, f"there is no endpoint {BASE}{path[:200]}"
            raise Refused(*REFUSED.get(two, REFUSED.get(one, missing)))
        place, name = found
        methods = self._paths[place]
        allow = {"Allow": ", ".join("GET, PUT" if each == "*" else each for each in methods)}
        if method == "OPTIONS":
            raise Refused(200, "", allow)
        if place.endswith("/") and not name and place != KEYS:
            raise Refused(400, f"Missing name after {BASE}{place}")
        endpoint = methods.get("PUT" if method == "POST" else method, methods.get("*"))
        if endpoint is None:
            raise Refused(405, f"method {method[:200]} not allowed", allow)
        return endpoint, name


def _places(path: str, slashes: int) -> Iterator[tuple[str, str]]:
    """Where the endpoint for a path may be, and the name that would be behind it. That may have
    thousands of slashes, and an endpoint has at most so many.
    """
    yield path.rstrip("/"), ""
    parts = path.split("/", slashes)
    for number in range(len(parts) - 1, 0, -1):
        place = "/".join([*parts[:number], ""])
        yield place, path[len(place) :]
    yield f"{path}/", ""


def by_name(question: ConsulQuestion) -> tuple[str, ...]:
    """The name in the path, as that which a token's prefix is about."""
    return (question.name,)


def as_value(data: bytes) -> str | bytes:
    """What a client stores or sends as a value that all programs of a cluster read: as text, or as
    bytes where it is none.
    """
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def as_bytes(value: Any) -> bytes:
    """Any value as bytes: a text as it is, and what is neither text nor bytes as JSON."""
    if isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else json.dumps(value, default=bytes.hex)).encode()


NO_LOCKS = (
    "This cluster has no locks: it has no servers that agree on one order of writes, so in a"
    " partition both sides would get the same lock. Sessions, cas, acquire, release and"
    " transactions need a consensus system."
)
NO_MESH = (
    "This cluster has no service mesh: that needs an authority for certificates, which servers are."
    " Register the service without Kind, Connect and Proxy."
)
NO_SERVERS = "This cluster has no servers, and so nothing that would be about them."
NO_NODES = (
    "A service is registered at the agent of its own machine, with agent/service/register; one on a"
    " machine without an agent at any other, with its Address."
)

REFUSED = {
    "session": (501, NO_LOCKS),
    "txn": (501, NO_LOCKS),
    "acl": (401, "ACL support disabled: the agent has tokens of its own, see `coterie token`."),
    "connect": (501, NO_MESH),
    "agent/connect": (501, NO_MESH),
    "catalog/connect": (501, NO_MESH),
    "health/connect": (501, NO_MESH),
    "config": (501, NO_MESH),
    "discovery-chain": (501, NO_MESH),
    "exported-services": (501, NO_MESH),
    "peering": (501, NO_MESH),
    "query": (501, "There are no prepared queries: ask health/service with tag, near and filter."),
    "snapshot": (501, "Data is saved with `coterie backup`, and not over this interface."),
    "operator": (501, NO_SERVERS),
    "agent": (501, "No client of Consul can do this to an agent; the command `coterie` may."),
    "catalog": (501, NO_NODES),
    "coordinate": (501, "Round trips are known between the members of one cluster."),
}
"""The status and the reason, by the first part of the path, or the first two."""
