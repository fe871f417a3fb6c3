"""What a service and its check are described by, in settings, by programs and over HTTP.

The options of checks are those of Consul's configuration, so that users can take theirs along. How
they are spelled does not matter: `tls_skip_verify` is `TLSSkipVerify`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from coterie.gossip.coordination.services import Record
from coterie.node.durations import NS, seconds_in_go
from coterie.node.errors import ConfigError
from coterie.node.redaction import without_logins

STATUSES = ("passing", "warning", "critical")
"""The states of a check, the best first."""

KINDS = ("http", "tcp", "grpc", "ttl", "command")

ALIASES = ("alias_service", "alias_node")
"""The options of a check that has the state of another service, or of a member."""

INSTANCES_MAX = 5000
"""The most instances of one member: 5 MB at each member."""

TEXT_MAX = 255
"""The most bytes of a name, an id, or an address."""

_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"

HOST_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})*", re.IGNORECASE | re.ASCII)
"""A name that programs can ask DNS for. Others are found in all other ways."""

TAGS_MAX = 256
"""The most tags of an instance, and the most entries of its `meta`."""

DESCRIPTION_MAX = 16 * 1024
"""The most characters of both together. All members hold them."""

CHECKS_MAX = 64
"""The most checks of one instance, or of a machine: some 40 KB with each change."""

INTERVAL = 10.0
"""Seconds between two runs of a check, unless it says otherwise."""

INTERVAL_MIN = 1.0
"""The least of them, as in Consul: a check is no load test."""

TIMEOUT = 10.0
"""Seconds that a run may take, unless the check says otherwise."""

TIMEOUT_OF_COMMAND = 30.0
"""The same for a command."""

DEREGISTER_MIN = 60.0
"""The least time for which an instance is critical before it is deregistered, as in Consul."""

SET_AGAIN_WITHIN = 60
"""Seconds after a restart for which the last state of a command counts, until it is set again."""

LONGEST = 366 * 24 * 3600.0
"""The longest of all these times: what is longer is a mistake in the unit."""


Tables = Mapping[str, Mapping[str, Any]]
"""Tables of options, each under an id."""


def squeezed(name: str) -> str:
    """The name of an option, however it is spelled."""
    return name.replace("_", "").replace("-", "").lower()


OPTIONS = {
    squeezed(name): name
    for name in (
        "id name notes status http method header body tls_skip_verify tls_server_name"
        " disable_redirects tcp tcp_use_tls grpc grpc_use_tls ttl command interval timeout"
        " alias_service alias_node"
        " success_before_passing failures_before_warning failures_before_critical"
        " deregister_critical_service_after"
    ).split()
} | {
    "checkid": "id",
    "args": "command",
    "scriptargs": "command",
    "script": "command",
    "headers": "header",
    "deregistercriticalserviceafter": "deregister_critical_service_after",
}
"""The options of checks, by what is left of their spellings."""

TIMES = ("ttl", "interval", "timeout", "deregister_critical_service_after")
"""Those that are lengths of time."""

NO_COMMANDS = "a command as a check is for the agent's settings, and not taken from clients"
"""Why `from_client` refuses it."""

SERVICE_OPTIONS = {
    name: name for name in ("id", "name", "port", "address", "tags", "meta", "weight", "check")
} | {"checks": "check"}
"""The options of services, likewise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """One check of an instance."""

    id: str
    name: str
    kind: str
    target: str = ""
    """A URL, or ``host:port``; for gRPC with ``/SERVICE`` if it is about one."""
    command: tuple[str, ...] = ()
    alias: tuple[str, str] = ("", "")
    """The id of a service and the name of a member whose state it has: empty for the member alone,
    and for this one."""
    interval: float = INTERVAL
    timeout: float = TIMEOUT
    """Seconds; for ``ttl``, the time within which the next report has to come."""
    method: str = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    body: str = ""
    redirects: bool = True
    """Whether an answer that points elsewhere is followed."""
    tls: bool = False
    """Whether a TCP or gRPC check speaks TLS."""
    verify: bool = True
    """Whether the certificate is checked."""
    server_name: str = ""
    """The name in the certificate, where it is not that of the target."""
    successes: int = 0
    """So many runs in a row have to pass before the check does."""
    failures: int = 0
    """So many runs in a row have to fail before it is critical."""
    warnings: int = 0
    """So many of them make it a warning; 0: as many as make it critical."""
    deregister: float | None = None
    """Seconds after which an instance that stays critical is deregistered."""
    status: str = "critical"
    """The state before the first run."""
    notes: str = ""
    options: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """What it was made of, for the next start of the agent."""


class Service(NamedTuple):
    """One instance of a service, as it is registered."""

    id: str
    record: Record
    """What other members get, without the states of its checks."""
    checks: tuple[Check, ...]


def service(
    name: object,
    *,
    id: object = None,  # noqa: A002
    port: object = 0,
    address: object = None,
    tags: object = (),
    meta: object = None,
    weight: object = 1,
    check: object = None,
) -> Service:
    """A service as a program describes it; `TypeError` or `ValueError` says what is wrong."""
    called = text("the name of a service", name)
    instance = called if id is None else text("the id of a service", id)
    record = Record(
        name=called,
        port=_whole("the port of a service", port, 0),
        address="" if address in (None, "") else _host(address),
        tags=_tags(tags),
        meta=_meta({} if meta is None else meta),
        weight=_whole("the weight of a service", weight, 1),
        maintenance=None,
        checks=[],
        rest={},
    )
    made = checks(check, instance)
    said = sum(map(len, [*record.tags, *record.meta, *record.meta.values()]))
    if said > DESCRIPTION_MAX:
        raise ValueError(
            f"tags and meta of a service have at most {DESCRIPTION_MAX} characters, not {said}"
        )
    return Service(instance, record, made)


def service_of(options: object, instance: str | None = None) -> Service:
    """A service from a table of options, as in settings and over HTTP. `instance` is its id, and
    its name unless the table has one.
    """
    if not isinstance(options, Mapping):
        raise TypeError(f"a service is a table of options, not {options!r}")
    given = {}
    for name, value in options.items():
        if not isinstance(name, str) or squeezed(name) not in SERVICE_OPTIONS:
            options = _listed(SERVICE_OPTIONS.values())
            raise ValueError(f"a service has no option {name!r}; there are {options}")
        given[SERVICE_OPTIONS[squeezed(name)]] = value
    if instance is not None:
        given = {"name": instance, **given, "id": instance}
        given |= {name: typed(given[name]) for name in ("port", "weight") if name in given}
    if "name" not in given:
        raise ValueError("a service has a name")
    return service(given.pop("name"), **given)


def typed(number: Any) -> Any:
    """A number that settings have as text, as it comes from a template."""
    is_text = isinstance(number, str) and re.fullmatch(r"\s*[0-9]{1,9}\s*", number, re.ASCII)
    return int(number) if is_text else number


def text(what: str, value: object, *, most: int = TEXT_MAX, empty: bool = False) -> str:
    """A text of one line; `TypeError` or `ValueError` for others."""
    if not isinstance(value, str):
        raise TypeError(f"{what} is a text, not {type(value).__name__}")
    if not value.strip() and not empty:
        raise ValueError(f"{what} is empty")
    if any(ord(character) < 32 or ord(character) == 127 for character in value):
        raise ValueError(f"{what} has control characters: {value!r}")
    if len(value.encode()) > most:  # a lone surrogate is a ValueError
        raise ValueError(f"{what} has more than {most} bytes")
    return value


def _host(value: object) -> str:
    """An IP address or the name of a host."""
    given = text("the address of a service", value)
    bare = given[1:-1] if given.startswith("[") and given.endswith("]") else given
    if "/" in bare or " " in bare or bare.count(":") == 1:
        raise ValueError(f"{given!r} is no address of a service: a host, and its port as `port`")
    if bare in ("0.0.0.0", "::"):  # noqa: S104
        raise ValueError(f"{given!r} is where a service listens, and not where clients reach it")
    return bare


def _whole(what: str, value: object, least: int, most: int = 65535) -> int:
    if type(value) is not int:
        meant = f"; try: {typed(value)}" if typed(value) != value else ""
        raise TypeError(f"{what} is a number, not {value!r}{meant}")
    if not least <= value <= most:
        raise ValueError(f"{what} is a number from {least} to {most}, not {value}")
    return value


def _tags(values: object) -> list[str]:
    """Tags, each once."""
    if isinstance(values, str) or not isinstance(values, Collection):
        raise TypeError(f"tags are a list of texts, not {values!r}")
    if len(values) > TAGS_MAX:
        raise ValueError(f"a service has at most {TAGS_MAX} tags, not {len(values)}")
    return list(dict.fromkeys(text("a tag", tag, most=4096) for tag in values))


def _meta(values: object) -> dict[str, str]:
    """What else is said of an instance."""
    if not isinstance(values, Mapping):
        raise TypeError(f"meta is a table of texts, not {values!r}")
    if len(values) > TAGS_MAX:
        raise ValueError(f"meta has at most {TAGS_MAX} entries, not {len(values)}")
    return {
        text("a key of meta", key): text(f"meta[{key!r}]", value, most=4096, empty=True)
        for key, value in values.items()
    }


def checks(given: Any, instance: str) -> tuple[Check, ...]:
    """The checks of an instance, from one table of options, or a list of such; `TypeError` or
    `ValueError` says what is wrong with them.
    """
    given = () if given is None else (given,) if isinstance(given, Mapping) else given
    if isinstance(given, str) or not isinstance(given, Sequence):
        raise TypeError(f"a check is a table of options, or a list of such, not {given!r}")
    if len(given) > CHECKS_MAX:
        raise ValueError(f"a service has at most {CHECKS_MAX} checks, not {len(given)}")
    ends = [""] if len(given) == 1 else [f":{number}" for number in range(1, len(given) + 1)]
    made = tuple(
        check(each, f"service:{instance}{end}") for each, end in zip(given, ends, strict=True)
    )
    if len({each.id for each in made}) < len(made):
        raise ValueError("two checks of one service have the same id")
    return made


def from_client(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a check that a client sends, which may have some that are not known here.
    `PermissionError` for a command: whoever reaches the port could run any program as the agent.
    """
    given = {name: value for name, value in _known(options).items() if not _is_no(name, value)}
    if "command" in given:
        raise PermissionError(NO_COMMANDS)
    if not _kinds(given):
        said = ", ".join(map(str, options)) or "none"
        one = _listed((*KINDS, *ALIASES))
        raise ValueError(f"a check has one of the options {one}, and here are {said}")
    return given


def _kinds(given: Mapping[str, Any]) -> list[str]:
    """The kinds that a check is of by its options: there has to be one."""
    found = [kind for kind in KINDS if kind in given]
    return found + ["alias"] * any(name in given for name in ALIASES)


def _is_no(name: str, value: object) -> bool:
    """Whether a client means that it does not give this option: programs in Go send all that they
    have, with an empty text or a time of 0.
    """
    if name in TIMES and re.fullmatch("0[a-zµ]*", str(value)):
        return True
    return value in (None, "", [])


def _known(options: Mapping[str, Any]) -> dict[str, Any]:
    """Those of the options that checks have, by their usual names."""
    return {OPTIONS[squeezed(k)]: v for k, v in options.items() if squeezed(k) in OPTIONS}


def machine_check(options: Any, id_: str | None = None) -> Check:
    """A check of a machine, which may have its id from a table; else its name will do. Errors as
    for `check`.
    """
    options = options if id_ is None else with_id(options, id_)
    given = _known(options) if isinstance(options, Mapping) else {}
    name = given.get("id") or given.get("name") or ""
    return check(options, name, name)


def check(options: Any, usual_id: str, usual_name: str = "") -> Check:
    """A check from its options; `TypeError` or `ValueError` says what is wrong with them."""
    if not isinstance(options, Mapping):
        raise TypeError(f"a check is a table of options, not {options!r}")
    for name in options:
        if not isinstance(name, str) or squeezed(name) not in OPTIONS:
            raise ValueError(
                f"a check has no option {name!r}; there are {_listed(OPTIONS.values())}"
            )
    given = {name: value for name, value in _known(options).items() if value not in (None, "", [])}
    kinds = _kinds(given)
    if len(kinds) != 1:
        one = _listed((*KINDS, *ALIASES))
        raise ValueError(f"a check has one of the options {one}, not {len(kinds)} of them")
    kind = kinds[0]
    status = state(given.get("status", "critical"))
    timeout = _time(given, "timeout", TIMEOUT_OF_COMMAND if kind == "command" else TIMEOUT)
    tls = _switch(given, f"{kind}_use_tls") if kind in ("tcp", "grpc") else False
    after = "deregister_critical_service_after"
    return Check(
        id=text("the id of a check", given.get("id", usual_id), most=2 * TEXT_MAX),
        name=text(
            "the name of a check",
            given.get("name", usual_name or f"{kind} check"),
            most=2 * TEXT_MAX,
        ),
        kind=kind,
        target=_target(kind, given.get(kind)),
        command=_command(given["command"]) if kind == "command" else (),
        alias=(
            text("alias_service", given.get("alias_service", ""), empty=True),
            text("alias_node", given.get("alias_node", ""), empty=True),
        ),
        interval=max(INTERVAL_MIN, _time(given, "interval", INTERVAL)),
        timeout=_time(given, "ttl", 0.0) if kind == "ttl" else timeout,
        method=text("the method of a check", given.get("method", "GET")).upper(),
        headers=_headers(given.get("header", {})),
        body=str(given.get("body", "")),
        redirects=not _switch(given, "disable_redirects"),
        tls=tls,
        verify=not _switch(given, "tls_skip_verify"),
        server_name=str(given.get("tls_server_name", "")),
        successes=_number(given, "success_before_passing"),
        failures=_number(given, "failures_before_critical"),
        warnings=_number(given, "failures_before_warning"),
        deregister=max(DEREGISTER_MIN, _time(given, after, 0.0)) if after in given else None,
        status=status,
        notes=text("the notes of a check", given.get("notes", ""), most=1024, empty=True),
        options=given,
    )


def state(word: object) -> str:
    """A state of a check, in any letter case; `ValueError` for another word."""
    found = word.strip().lower() if isinstance(word, str) else ""
    if found not in STATUSES:
        raise ValueError(f"{word!r} is no state of a check: {_listed(STATUSES)}")
    return found


def _listed(names: Collection[str]) -> str:
    return ", ".join(dict.fromkeys(names))


def _time(given: Mapping[str, Any], name: str, usual: float) -> float:
    """A length of time: text like ``10s``, or a number of nanoseconds, as Go writes it."""
    value = given.get(name, usual)
    if isinstance(value, str):
        found = seconds_in_go(value)
    elif type(value) in (int, float):
        found = value / NS if value >= NS / 1000 else float(value)
    else:
        raise TypeError(f"{name} is a length of time like 10s, not {value!r}")
    if not 0 < found <= LONGEST:
        raise ValueError(f"{name} is more than 0 and at most a year, not {value!r}")
    return found


def _number(given: Mapping[str, Any], name: str) -> int:
    return _whole(name, given.get(name, 0), 0, 1000)


def _switch(given: Mapping[str, Any], name: str) -> bool:
    value = given.get(name, False)
    if isinstance(value, str):
        value = {"true": True, "false": False}.get(value.strip().lower(), value)
    if not isinstance(value, bool):
        raise TypeError(f"{name} is true or false, not {value!r}")
    return value


def _headers(given: object) -> tuple[tuple[str, str], ...]:
    """The headers of a request: each a text, or a list of texts."""
    if not isinstance(given, Mapping):
        raise TypeError(f"header is a table, not {given!r}")
    return tuple(
        (text("a header", name), text(f"the header {name}", value, most=8192))
        for name, values in given.items()
        for value in ([values] if isinstance(values, str) else values)
    )


def _target(kind: str, given: object) -> str:
    """Where a check asks."""
    if kind in ("ttl", "command", "alias"):
        return ""
    target = text(f"the target of a {kind} check", given, most=4096)
    form = "http://host:port/path" if kind == "http" else "host:port"
    try:
        parts = urlsplit(target if kind == "http" else f"//{target}")
        port = parts.port
        fits = bool(parts.hostname) and (
            parts.scheme in ("http", "https") if kind == "http" else bool(port)
        )
    except ValueError:  # a port that is none
        fits = False
    if not fits:
        raise ValueError(f"a {kind} check asks {form}, not {without_logins(target)!r}")
    return target


def _command(given: object) -> tuple[str, ...]:
    """A command as a list, or as one text that is split like in a shell."""
    words = shlex.split(given) if isinstance(given, str) else given
    if not isinstance(words, Sequence) or not all(isinstance(word, str) for word in words):
        raise TypeError(f"the command of a check is a text or a list of texts, not {given!r}")
    if not words:
        raise ValueError("the command of a check is empty")
    return tuple(words)


def with_id(options: Any, name: object) -> Any:
    """The options of a check of which a table or a path has the id."""
    if not isinstance(options, Mapping):
        return options
    others = {
        key: value for key, value in options.items() if OPTIONS.get(squeezed(str(key))) != "id"
    }
    return {**others, "id": name}


def checked(services: object, checks: object) -> tuple[Tables, Tables]:
    """Copies of the tables of services, and of checks of the machine, by their ids; `ConfigError`
    for others.
    """
    taken: dict[str, tuple[str, str]] = {}

    def copy(setting: str, table: object, most: int, checks_of: Callable[..., Any]) -> Any:
        if not isinstance(table, Mapping):
            raise ConfigError(setting, f"{table!r} is not a table of {setting}")
        if len(table) > most:
            raise ConfigError(setting, f"there are more than {most}")
        for name, options in table.items():
            try:
                for made in checks_of(options, name):
                    if taken.setdefault(made.id, (setting, name)) != (setting, name):
                        raise ValueError(f"the check {made.id!r} is one of {taken[made.id][1]!r}")
            except (TypeError, ValueError) as error:
                raise ConfigError(setting, f"{name}: {error}") from None
        return MappingProxyType(dict(table))

    return (
        copy("services", services, INSTANCES_MAX, lambda *given: service_of(*given).checks),
        copy("checks", checks, CHECKS_MAX, lambda *given: [machine_check(*given)]),
    )
