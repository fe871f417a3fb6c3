"""The settings of a node, checked at construction.

Sources in rising precedence: the defaults, a TOML file, the environment (``COTERIE_*``), flags.
A `Config` that exists is valid, so no other module checks it again.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
import socket
import stat
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import partial
from inspect import signature
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self

from coterie.crdt.paths import MAX_PATH_BYTES
from coterie.crdt.values import MAX_VALUE_BYTES
from coterie.gossip import Address
from coterie.gossip import auto_naming as spare_names
from coterie.gossip.coordination.ownership import WEIGHT_MAX
from coterie.gossip.member import MAX_NAME_BYTES, MAX_TAGS, MAX_TAGS_BYTES, is_name, tags_fit
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.gossip.sharding.placement import MAX_COPIES
from coterie.gossip.wire.user_messages import MAX_TOPIC_BYTES, is_topic
from coterie.node.durations import NS
from coterie.node.durations import seconds as length_of
from coterie.node.errors import ConfigError, NoSettingError, NotYetError
from coterie.node.json_values import printable
from coterie.node.log_events import LogMessage, log_event
from coterie.node.log_prefix import log
from coterie.node.network import addresses
from coterie.node.network.udp import is_loopback, is_number, is_scoped
from coterie.node.service_definitions import checked as checked_tables

SECRET_FILE_BYTES_MAX = 65536

SECRET_FILES = {"secret_file": "secret", "disk_key_file": "disk_key"}
"""The settings that are files, by the one that each of them holds."""

NUMBER = re.compile(r"[-+]?[0-9.]+(e[0-9]+)?")

DAY = 86400

SIZE = re.compile(r"\s*([0-9]{1,15})\s*([kmgt]?)(i?b)?\s*", re.IGNORECASE)
"""A size in text: 500000, 64 KiB, 2G."""

ENVIRONMENT = {
    f"COTERIE_{name.upper()}": name
    for name in (
        "name bind advertise join secret secret_file data_dir disk_key disk_key_file http"
        " http_cert http_key http_client_ca http_tokens health profile expected cluster handover"
        " application horizon max_key max_value memory_limit disk_limit command_timeout log_format"
        " traces audit dns consul hide_services_after copies shard_weight"
    ).split()
}
"""The settings that have a variable, by its name."""


class HostName(str):
    """The name of this host, for a member that was given none: it may have another."""

    __slots__ = ()

    @classmethod
    def own(cls) -> HostName:
        """That of the machine that this runs on."""
        return cls(socket.gethostname())

    def numbered(self, number: int) -> HostName:
        """That of one of several members of this host: `web`, `web-2`, `web-3`."""
        return HostName(spare_names.numbered(self, number))


class Folder(str):
    """A relative path as it was given, which stands for the same place when the program has changed
    its working folder.
    """

    __slots__ = ("place",)

    place: Path


OF_SERVICES = re.compile("(^|_)(PORT|SERVICE)(_|$)")
"""Found in the variables that Kubernetes makes of the names of services, and in no setting."""

ALIKE = 0.75
"""How much a variable resembles the one that was meant: in four letters, one may be wrong, or two
exchanged."""

OTHER_VARIABLES = ("AGENT", "TOKEN", "TOPIC", "ORIGIN", "PAYLOAD", "TERM")
"""What the command reads, and what commands of an agent are told."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Config:
    """The settings of one node. Construction raises `ConfigError`, which names the field."""

    name: str = field(default_factory=HostName.own)
    """The member's name: 1 to 64 printable bytes, unique in the cluster. Without one, it is that in
    ``data_dir``, or else that of the host, or `HOST-2` and so on where a running member has that:
    `Node.name` tells."""

    bind: str = f"127.0.0.1:{addresses.GOSSIP_PORT}"
    """``host:port`` of the UDP socket; an IP address, ``localhost``, or a network card like
    ``eth0``; port 0 for any free one. One address of IPv4 and one of IPv6 may be given together,
    with a comma between them."""

    advertise: str | None = None
    """``host:port`` at which other members reach this one; an IP address, and without a port that
    of ``bind``; one of each family as in ``bind``. None: found out. It is needed where address or
    port are translated on the way.
    """

    join: Sequence[str] = ()
    """``host:port`` of members to call first; host names are allowed, the port may be left out.
    ``file:///path`` is a file with such addresses, one in each line, which is read again;
    ``dns+srv://name`` has hosts and ports in SRV records."""

    secret: str | bytes | None = field(default=None, repr=False)
    """The secret of the cluster, which all members share; white space around it does not count.
    None is allowed only where bind is loopback.
    """

    cluster: str | None = None
    """The name of the cluster. Members of a cluster with another name are never taken in, whatever
    their address or secret; a member without a name meets only those without.
    """

    data_dir: str | Path | None = None
    """The directory that keeps the state across restarts; None keeps it in memory. A relative path
    counts from the working folder of this moment."""

    disk_key: str | bytes | None = field(default=None, repr=False)
    """The key that seals ``data_dir``: the output of ``coterie keygen``. Of several lines, the
    first seals, and all open. None: nothing is sealed."""

    tags: Mapping[str, str] = field(default_factory=dict)
    """Short texts that other members see beside the name; up to 256, and 4,096 bytes in all."""

    expected: int | Sequence[str] | None = None
    """The members that `Node.quorum` counts a majority of: their number or their names; None: all
    that were met and did not leave."""

    handover: float = 0.0
    """Seconds that a leaving node waits for another member that holds all of its data."""

    copies: int = 2
    """At how many members each entry of a sharded map is. The greatest number that a running member
    has counts."""

    shard_weight: float = 1.0
    """How much this member holds of all sharded maps, compared with others; 0: nothing, and it only
    asks."""

    http: str | None = None
    """``host:port`` of the agent's HTTP server, ``unix:PATH`` for a Unix socket, or both with a
    comma; an embedded node has none. Beyond loopback it needs ``http_tokens``."""

    http_cert: str | Path | None = None
    """The file with the certificate of the HTTP server, in PEM form, and with those that lead from
    it to its authority. With it, the server speaks HTTPS alone."""

    http_key: str | Path | None = None
    """The file with the key of that certificate; None: it is in the same file."""

    http_client_ca: str | Path | None = None
    """The file with the authorities whose certificates clients need; None: they need none."""

    http_tokens: str | Path | None = None
    """The file with the tokens of which the HTTP server asks each client for one: the lines that
    ``coterie token new`` prints. None: it asks for none."""

    health: str | None = None
    """``host:port`` at which an agent answers probes, and nothing else, over plain HTTP: any IP
    address, also one that other machines reach. None: only ``http`` does."""

    dns: str | None = None
    """``host:port`` at which an agent answers DNS questions for services; None: nowhere."""

    consul: str | None = None
    """``host:port`` at which an agent answers Consul's clients; None: nowhere. Beyond loopback it
    needs ``http_tokens``. With ``http_cert``, clients may speak HTTPS, and those of other machines
    have to."""

    services: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The services that a node registers, by their id: see `node/service_definitions.py`."""

    checks: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The checks of the machine, by their id. While one of them is critical, none of this node's
    services takes requests."""

    hide_services_after: float | str = 3600.0
    """Seconds for which this node lists the services of a failed member as critical, or ``10m``;
    after that it lists them no more, until the member is back. 0: not at all."""

    log_format: str = "text"
    """What an agent writes for each event: a line of ``text``, or an object in ``json``."""

    traces: bool = False
    """Send spans of what is asked of an agent to where the variables ``OTEL_*`` say."""

    audit: str | Path | None = None
    """The file in which an agent notes who changed what; None: it does not."""

    profile: str = "lan"
    """The timings: ``lan``, ``wan``, or ``local`` for one machine."""

    application: str | None = None
    """The application whose processes on this machine find each other: see `local`, which also sets
    what goes with it."""

    horizon: float = 86400.0
    """Seconds for which the log keeps what an absent member has not seen. One that comes back later
    compares all data."""

    horizon_events: int = 250_000
    """The most changes that the log keeps for absent members, some 40 MiB."""

    max_key: int | str | None = None
    """The most bytes of a key with its name that this node's program may write, or ``2 KiB``; None:
    4 KiB each, as for all members."""

    max_value: int | str | None = None
    """The most bytes of a value, likewise; None: 16 MiB."""

    memory_limit: int | str | None = None
    """The bytes of keys and values, encoded, from which on this node refuses writes that add to
    them. What other members write is taken in all the same."""

    disk_limit: int | str | None = None
    """The size of the files in ``data_dir`` from which on it does."""

    on_query: Mapping[str, str] = field(default_factory=dict)
    """Commands with which an agent answers queries, by topic; an embedded node uses `Node.answer`.
    Each is split into words as by a shell, and run without one: see `agent/command_handlers.py`."""

    on_event: Mapping[str, str] = field(default_factory=dict)
    """Commands that an agent runs for events, likewise."""

    command_timeout: float = 300.0
    """Seconds after which an agent ends such a command."""

    fault_injection: bool = False
    """Allow `Node.block`, which cuts this node off from others, for demos and tests."""

    def __new__(cls, *unnamed: Any, **settings: Any) -> Self:
        """`ConfigError` for what is no setting, with the one that was probably meant."""
        if unnamed:
            what = f"Config takes settings by their names, not {unnamed[0]!r}"
            raise TypeError(f'{what}; try: Config(name="web-1"), or Config.local("myapp")')
        for name in settings:
            _check_known(name, "Config")
        return object.__new__(cls)

    def __post_init__(self) -> None:
        for name in WORDS:
            if isinstance(word := getattr(self, name), str):
                object.__setattr__(self, name, word.strip().lower())
        for name, (form, fits) in FORMS.items():
            if not fits(value := getattr(self, name)):
                raise ConfigError(name, f"{value!r} is not {form}")
        if self.advertise is not None:
            addresses.parse_advertise(self.advertise)
        services, checks = checked_tables(self.services, self.checks)
        checked = {
            "data_dir": _placed("data_dir", self.data_dir),
            "join": addresses.checked_join(self.join),
            "tags": MappingProxyType(checked_tags(self.tags)),
            "expected": _checked_expected(self.expected),
            "services": services,
            "checks": checks,
            "traces": _checked_switch("traces", self.traces),
            **{name: _checked_time(name, getattr(self, name)) for name in TIMES},
            **{name: _checked_size(name, getattr(self, name)) for name in SIZES},
            "on_query": _checked_commands("on_query", self.on_query),
            "on_event": _checked_commands("on_event", self.on_event),
        }
        for name, value in checked.items():
            object.__setattr__(self, name, value)
        _check_scopes(self.join, self.bind_addresses)
        _check_secret(self.secret, self.bind_addresses)
        if self.disk_key is not None:
            _check_text("disk_key", self.disk_key)
            if not self.disk_secrets:
                raise ConfigError("disk_key", "there is no key in it", remedy="coterie keygen")
        for name in ("http_key", "http_client_ca"):
            if getattr(self, name) is not None and self.http_cert is None:
                raise ConfigError(name, "there is no certificate for it", remedy="http_cert")
        for name in ("http", "consul", "health", "dns"):
            address = getattr(self, f"{name}_address")  # `ConfigError` for what is none
            is_open = address is not None and not is_loopback(address.host)
            if is_open and name in ("http", "consul") and self.http_tokens is None:
                raise ConfigError(
                    name,
                    f"{getattr(self, name)!r} is not loopback, and there are no tokens",
                    why="any process that reaches the port could read and change everything",
                    remedy="coterie token new >> tokens, then --http-tokens tokens",
                )

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickled as its settings, for processes that are started with it."""
        settings = {entry.name: getattr(self, entry.name) for entry in fields(self)}
        names = ("tags", "on_query", "on_event", "services", "checks")
        tables = {name: dict(settings[name]) for name in names}
        return partial(Config, **settings | tables), ()

    @property
    def bind_address(self) -> Address:
        """The address of the UDP socket, or the first of two."""
        return self.bind_addresses[0]

    @property
    def bind_addresses(self) -> tuple[Address, ...]:
        """The address of the UDP socket, or one of each family."""
        return addresses.parse_bind(self.bind)

    @property
    def advertise_address(self) -> Address | None:
        """The first of `advertise_addresses`."""
        return next(iter(self.advertise_addresses), None)

    @property
    def advertise_addresses(self) -> tuple[Address, ...]:
        """The addresses to announce, if they are given; a port of 0 is that of ``bind``."""
        return () if self.advertise is None else addresses.parse_advertise(self.advertise)

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP server, if there is one."""
        return None if self.http is None else _split_http(self.http)[0]

    @property
    def http_socket(self) -> Path | None:
        """The path of its Unix socket, if there is one."""
        return None if self.http is None else _split_http(self.http)[1]

    @property
    def health_address(self) -> Address | None:
        """The address for probes, if there is one."""
        return None if self.health is None else addresses.parse_address("health", self.health)

    @property
    def dns_address(self) -> Address | None:
        """The address for DNS questions, if there is one."""
        return None if self.dns is None else addresses.parse_address("dns", self.dns)

    @property
    def consul_address(self) -> Address | None:
        """The address for Consul's clients, if there is one."""
        return None if self.consul is None else addresses.parse_address("consul", self.consul)

    @property
    def secret_bytes(self) -> bytes:
        """The cluster secret as bytes, empty when there is none."""
        return b"" if self.secret is None else secret_in(self.secret)

    @property
    def disk_secrets(self) -> tuple[bytes, ...]:
        """The keys of the data directory, of which the first seals. `#` begins a remark."""
        lines = () if self.disk_key is None else secret_in(self.disk_key).splitlines()
        return tuple(line for line in map(bytes.strip, lines) if line and line[:1] != b"#")

    @classmethod
    def local(cls, application: str, **settings: Any) -> Config:
        """A node that finds the other processes of its application on this machine: nothing else
        has to be set. Each process gets a free port, a name, and its own part of ``data_dir``; the
        secret and the cluster's name come from the application.

        With ``join`` and a secret it is a cluster of several machines. Then a node listens at all
        addresses of its machine, or at those of ``bind``, and one of each machine also at the
        common ports for the others: 7847 if it is free, and one that follows from the name of the
        application, or that all addresses in ``join`` have. Nothing on the machine is touched
        before a node starts, so several processes can use one configuration.
        """
        join = addresses.checked_join(settings.get("join", ()))
        hosts = [addresses.split_join(address)[0] for address in join]
        hosts = [host for host in hosts if not addresses.is_this_machine(host)]
        everywhere = "::" if any(":" in host for host in hosts) else "0.0.0.0"  # noqa: S104
        bind = settings.pop("bind", everywhere if hosts else "127.0.0.1")
        return cls(
            application=application,
            bind=addresses.text_of(addresses.parse_bind(bind, 0)),
            **{"profile": "lan" if hosts else "local"} | settings,
        )

    @classmethod
    def load(
        cls,
        path: str | Path | None = None,
        environ: Mapping[str, str] = os.environ,
        **flags: Any,
    ) -> Config:
        """Read file, environment and flags; the later override the earlier. A flag that is None is
        absent. With an ``application``, the result is that of `local`.
        """
        settings: dict[str, Any] = {}
        for _, layer in _layers(path, environ, flags):
            settings |= layer
        for key in settings:
            _check_known(key, "the flags")
        return cls(**settings) if settings.get("application") is None else cls.local(**settings)


_init = signature(Config.__init__)
# What editors and `help` show; without it, they take that of `__new__`.
Config.__signature__ = _init.replace(  # type: ignore[attr-defined]
    parameters=[*_init.parameters.values()][1:]
)


def sources(
    path: str | Path | None = None, environ: Mapping[str, str] = os.environ, **flags: Any
) -> Mapping[str, str]:
    """Where `Config.load` takes each setting from: the file, ``environment`` or ``options``. What
    is missing has its default.
    """
    return {key: name for name, layer in _layers(path, environ, flags) for key in layer}


def _layers(
    path: str | Path | None, environ: Mapping[str, str], flags: Mapping[str, Any]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """The settings of each source, with its name; the later override the earlier."""
    if path is not None:
        yield str(path), _with_secrets_read(_file_settings(Path(path)))
    yield "environment", _with_secrets_read(_environment_settings(environ))
    yield "options", _with_secrets_read({key: v for key, v in flags.items() if v is not None})


FORMS: Mapping[str, tuple[str, Callable[[Any], object]]] = {
    "name": (
        f"1 to {MAX_NAME_BYTES} printable bytes of text without spaces at its ends",
        lambda name: is_name(str(name) if isinstance(name, HostName) else name),
    ),
    "cluster": (
        f"1 to {MAX_NAME_BYTES} bytes of text without control characters",
        lambda name: name is None or is_name(name),
    ),
    "application": (
        "the name of an application",
        lambda name: name is None or (isinstance(name, str) and name.strip()),
    ),
    "profile": ("lan, wan or local", ("lan", "wan", "local").__contains__),
    "log_format": ("text or json", ("text", "json").__contains__),
    "fault_injection": ("true or false", lambda value: isinstance(value, bool)),
    "horizon_events": ("a positive number", lambda value: type(value) is int and value > 0),
    "copies": (
        f"a number from 1 to {MAX_COPIES}",
        lambda value: type(value) is int and 1 <= value <= MAX_COPIES,
    ),
    "shard_weight": (
        f"a number from 0 to {WEIGHT_MAX}",
        lambda value: type(value) in (int, float) and 0 <= value <= WEIGHT_MAX,
    ),
    **dict.fromkeys(
        ("data_dir", "http_tokens", "http_cert", "http_key", "http_client_ca", "audit"),
        ("a path", lambda path: isinstance(path, str | Path | None)),
    ),
}
"""What settings have to be that are used as they are given."""

WORDS = ("profile", "log_format")
"""Those that are one of a few words, in any letter case."""

TIMES = {
    "handover": (0, DAY),
    "horizon": (1, 30 * DAY),
    "hide_services_after": (0, DAY),  # then a failed member itself is listed no more
    "command_timeout": (1 / NS, DAY),
}
"""The settings that are lengths of time, with the least and the most seconds."""

SIZES = {
    "max_key": MAX_PATH_BYTES,
    "max_value": MAX_VALUE_BYTES,
    "memory_limit": 2**60,
    "disk_limit": 2**60,
}
"""Those that are numbers of bytes, with the most."""


def checked_tags(tags: object) -> dict[str, str]:
    """A copy of these tags; `ConfigError` when they cannot be carried."""
    if not isinstance(tags, Mapping):
        raise ConfigError("tags", f"{tags!r} is not a table of names and values")
    for key, value in tags.items():
        if not (isinstance(key, str) and key and isinstance(value, str)):
            raise ConfigError("tags", f"{key!r} = {value!r} is not a name and a text")
        try:
            f"{key}{value}".encode()
        except UnicodeEncodeError:
            raise ConfigError("tags", f"{key!r} = {value!r} has half a character") from None
    if not tags_fit(tuple(tags.items())):
        limit = f"{MAX_TAGS} tags, of {MAX_TAGS_BYTES} bytes in all"
        raise ConfigError("tags", f"there are more than {limit}")
    return dict(tags)


def _placed(field: str, path: str | Path | None) -> str | Path | None:
    """The path, with its place if that depends on the working folder."""
    if path is None or isinstance(path, Folder) or Path(path).is_absolute():
        return path
    try:
        place = Path(path).absolute()
    except OSError:
        why = "the working folder of this process was removed"
        raise ConfigError(field, f"{str(path)!r} is nowhere", why=why, remedy="/var/…") from None
    if isinstance(path, Path):
        return place
    folder = Folder(path)
    folder.place = place
    return folder


def place_of(data_dir: str | Path) -> Path:
    """Where the data directory of some settings is."""
    return data_dir.place if isinstance(data_dir, Folder) else Path(data_dir)


def _checked_expected(expected: Any) -> int | tuple[str, ...] | None:
    if expected is None or (type(expected) is int and 1 <= expected <= MAX_MEMBERS):
        return expected
    listed = isinstance(expected, Sequence) and not isinstance(expected, str | bytes)
    if listed and 0 < len(expected) <= MAX_MEMBERS and all(map(is_name, expected)):
        return tuple(dict.fromkeys(expected))
    form = f"a number from 1 to {MAX_MEMBERS:,}, or a list of names of members"
    raise ConfigError("expected", f"{expected!r} is not {form}")


def _checked_time(field: str, length: object) -> float:
    """A length of time in seconds, also as text like ``30`` or ``10m``."""
    least, most = TIMES[field]
    with suppress(TypeError, ValueError):
        number = length_of(length) if isinstance(length, str) else float(length)  # type: ignore[arg-type]
        if least <= number <= most and not isinstance(length, bool):
            return number
    what = f"{length!r} is not a length of time from {math.ceil(least)} to {most} seconds"
    raise ConfigError(field, what, remedy="600, or 10m")


def _checked_commands(field: str, commands: object) -> Mapping[str, str]:
    """A copy of a table of commands by topic."""
    if not isinstance(commands, Mapping):
        raise ConfigError(field, f"{commands!r} is not a table of topics and commands")
    for topic, command in commands.items():
        if not is_topic(topic):
            raise ConfigError(
                field, f"{topic!r} is no topic", why=f"it has 1 to {MAX_TOPIC_BYTES} bytes of text"
            )
        if not isinstance(command, str):
            raise ConfigError(field, f"the command for {topic!r} is no text", remedy="'uptime'")
        try:
            words = shlex.split(command)
        except ValueError as error:
            why = str(error).lower()
            raise ConfigError(field, f"{command!r} is no command line", why=why) from None
        if not words or not words[0]:
            raise ConfigError(field, f"the command for {topic!r} is empty")
    return MappingProxyType(dict(commands))


def _checked_size(field: str, size: object) -> int | None:
    """A number of bytes, also as text with a unit."""
    most = SIZES[field]
    if isinstance(size, str) and (found := SIZE.fullmatch(size)):
        size = int(found[1]) * 1024 ** " kmgt".index(found[2].lower() or " ")
    if size is None:
        return None
    if type(size) is not int or not 0 < size <= most:
        what = f"{size!r} is not a number of bytes from 1 to {most}"
        raise ConfigError(field, what, remedy="500000, or 512 KiB")
    return size


def parse_expected(text: str) -> int | str | list[str]:
    """``5`` or ``web-1,web-2,web-3``; checked in `Config`."""
    if text.isascii() and text.isdecimal() and len(text) < 10:
        return int(text)
    if NUMBER.fullmatch(text):  # not the name of a member: `Config` says what is wrong with it
        return text
    return [part.strip() for part in text.split(",")]


def _check_scopes(join: Sequence[str], bound: Sequence[Address]) -> None:
    """Refuse link-local addresses to join where none is bound: no socket could send to them."""
    for text in join:
        host, _ = addresses.split_join(text)
        if is_number(host) and is_scoped(host) and not any(is_scoped(at.host) for at in bound):
            why = "it is reached from such an address alone"
            remedy = f"bind [fe80::…%{host.partition('%')[2] or 'eth0'}]"
            raise ConfigError("join", f"{text!r} is link-local", why=why, remedy=remedy)


def _check_secret(secret: object, bound: Sequence[Address]) -> None:
    if secret is None:
        if not all(is_loopback(address.host) for address in bound):
            raise ConfigError(
                "secret",
                f"none given, and bind {addresses.text_of(bound)} is not loopback",
                why="any process that reaches the port could join and read everything",
                remedy="coterie keygen > secret, then --secret-file secret; in Python"
                ' secret=Path("secret").read_bytes()',
            )
    else:
        _check_text("secret", secret)


def _check_text(name: str, secret: object) -> None:
    if not isinstance(secret, str | bytes) or not secret_in(secret):
        raise ConfigError(name, "is empty or neither text nor bytes")


def _checked_switch(name: str, value: object) -> bool:
    """True or false, which the environment gives as text."""
    words = dict.fromkeys(("true", "1", "yes", "on"), True)
    words |= dict.fromkeys(("false", "0", "no", "off"), False)
    found = words.get(value.strip().lower()) if isinstance(value, str) else value
    if not isinstance(found, bool):
        raise ConfigError(name, f"{value!r} is neither true nor false")
    return found


def _split_http(text: object) -> tuple[Address | None, Path | None]:
    """The address and the Unix socket in ``http``, which has at least one of them."""
    parts = [part.strip() for part in text.split(",")] if isinstance(text, str) else [text]
    paths = [part for part in parts if isinstance(part, str) and part.startswith("unix:")]
    found = [addresses.parse_address("http", part) for part in parts if part not in paths]
    if len(paths) > 1 or len(found) > 1 or "unix:" in paths:
        what = f"{text!r} is not host:port, unix:PATH, or both with a comma between them"
        raise ConfigError("http", what)
    path = Path(paths[0].removeprefix("unix:")) if paths else None
    return found[0] if found else None, path


def _meant(word: str, known: Iterable[str], alike: float = 0.6) -> str:
    """The known word that was probably meant, or an empty string."""
    from difflib import get_close_matches  # who makes no mistake needs no room for it

    return next(iter(get_close_matches(word, [*known], 1, alike)), "")


def _check_known(key: str, source: str) -> None:
    if key not in Config.__dataclass_fields__:
        known = [entry.name for entry in fields(Config)]
        near = _meant(key, known if source == "Config" else [*known, *SECRET_FILES])
        raise NoSettingError(key, f"no such setting in {source}", remedy=near)


def checked_config(config: object, kind: str) -> Config:
    """The settings that a node is made with; `TypeError` for anything else."""
    if isinstance(config, Config):
        return config
    name = config if isinstance(config, str) and config.strip() else "myapp"
    remedy = f'{kind}(Config.local("{printable(name)}"))'
    raise TypeError(f"{kind} takes a Config, not {config!r}; try: {remedy}")


def _file_settings(path: Path) -> dict[str, Any]:
    import tomllib  # most programs have their settings in Python

    content, text = b"", ""
    try:
        content = path.read_bytes()
        text = content.decode(json.detect_encoding(content))
        if content and not text:
            raise ConfigError("config", f"{str(path)!r} is not TOML", why="it is empty")
        settings = tomllib.loads(text)
    except OSError as error:
        why = error.strerror or str(error)
        raise ConfigError("config", f"cannot read {str(path)!r}", why=why) from None
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        why, remedy = f"line {line} has a character in another encoding", "saving it as UTF-8"
        raise ConfigError("config", f"{str(path)!r} is not TOML", why=why, remedy=remedy) from None
    except tomllib.TOMLDecodeError as error:
        why = str(error) + _odd_character(text, str(error))
        raise ConfigError("config", f"{str(path)!r} is not TOML", why=why) from None
    if not settings:
        log.warning("%s has no settings", path, extra=log_event("settings.empty", "path"))
    for key in settings:
        if key not in SECRET_FILES:
            _check_known(key, repr(str(path)))
    if isinstance(secret := settings.get("secret_file"), str) and secret:
        settings["secret_file"] = _beside(path, Path(secret))
    for key in ("disk_key_file", "http_cert", "http_key", "http_client_ca", "http_tokens", "audit"):
        if isinstance(file := settings.get(key), str):
            settings[key] = str(path.parent / file)
    for key in ("bind", "http"):  # a list like that of `join` is what several in one text are
        several = settings.get(key)
        if isinstance(several, list) and all(isinstance(each, str) for each in several):
            settings[key] = ",".join(several)
    return settings


def _odd_character(text: str, trouble: str) -> str:
    """The name of the character to which an error of `tomllib` points, if it only looks right: word
    processors and web pages turn quotes and spaces into others.
    """
    at = re.search(r"line ([0-9]+), column ([0-9]+)", trouble)
    line = text.splitlines()[int(at[1]) - 1] if at else ""
    found = line[int(at[2]) - 1 :][:1] if at else ""
    return "" if found.isascii() else f": {unicodedata.name(found, repr(found)).lower()}"


def _beside(config: Path, path: Path) -> Path:
    """The file of the secret, whose relative path counts from the configuration file. Earlier
    versions counted from the working folder, so a file that is there is used on.
    """
    beside = config.parent / path
    if path.is_absolute() or not path.exists():
        return beside
    if beside.exists() and not beside.samefile(path):
        log.warning(
            "secret_file: %s is used, not %s, which is there too",
            path.absolute(),
            beside,
            extra=log_event("settings.ambiguous", "path", "other"),
        )
    return path


def misspelt(environ: Mapping[str, str] = os.environ) -> list[LogMessage]:
    """A sentence for each variable that looks like one of a setting. Others that begin with
    ``COTERIE_`` are of other programs.
    """
    names = [*map(str.upper, SECRET_FILES), *(entry.name.upper() for entry in fields(Config))]
    sentences = []
    for variable in sorted(environ):
        name = variable.removeprefix("COTERIE_")
        is_known = variable in (name, *ENVIRONMENT) or name in OTHER_VARIABLES
        if is_known or OF_SERVICES.search(name):
            continue
        near = _meant(name, names, ALIKE)
        if f"COTERIE_{near}" in ENVIRONMENT:
            other = f"COTERIE_{near}"
            text = f"{variable} is no setting; did you mean {other}?"
        elif near:
            other = repr(near.lower())
            text = f"{variable} is no setting: {other} has no variable"
            text += "; try: coterie agent --help, or --config FILE"
        else:
            continue
        event = log_event("settings.misspelt", variable=variable, other=other)
        sentences.append(LogMessage(text, event))
    return sentences


def _environment_settings(environ: Mapping[str, str]) -> dict[str, Any]:
    settings: dict[str, Any] = {
        key: environ[variable] if key in ("secret", "disk_key") else environ[variable].strip()
        for variable, key in ENVIRONMENT.items()
        if environ.get(variable)
    }
    if "join" in settings:
        settings["join"] = [part.strip() for part in settings["join"].split(",") if part.strip()]
    if "expected" in settings:
        settings["expected"] = parse_expected(settings["expected"])
    return with_numbers(settings)


def with_numbers(settings: dict[str, Any]) -> dict[str, Any]:
    """The settings from a source that has only text. What is no number is refused later."""
    found = dict(settings)
    for name, kind in (("copies", int), ("shard_weight", float)):
        with suppress(KeyError, ValueError):
            found[name] = kind(found[name])
    return found


def _with_secrets_read(settings: dict[str, Any]) -> dict[str, Any]:
    """Replace ``secret_file`` by the ``secret`` it holds, so that a later source overrides both;
    the file of the disk key likewise.
    """
    rest = {key: value for key, value in settings.items() if key not in SECRET_FILES}
    for file, secret in SECRET_FILES.items():
        if file in settings:
            if secret in settings:
                raise ConfigError(file, f"{secret} is given as well", remedy="one of the two")
            rest[secret] = read_secret(settings[file], file)
    return rest


def read_secret(path: object, field: str = "secret_file") -> bytes:
    """The secret in the file of this setting, without the white space around it."""
    # The disk with the key may come a moment after the start of the machine.
    refused = NotYetError if field == "disk_key_file" else ConfigError
    if not isinstance(path, str | Path):
        raise ConfigError(field, f"{path!r} is not a path")
    try:
        with Path(path).open("rb") as file:
            content = file.read(SECRET_FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        from coterie.node.key_derivation import as_key

        if as_key(str(path).encode()) is not None:
            remedy = f"coterie keygen > secret, then --{field.replace('_', '-')} secret"
            raise refused(field, "this is a secret, not a file", remedy=remedy) from None
        why = getattr(error, "strerror", None) or str(error)
        remedy = "its path, or for a first one: coterie keygen > FILE"
        raise refused(field, f"cannot read {str(path)!r}", why=why, remedy=remedy) from None
    if len(content) > SECRET_FILE_BYTES_MAX:
        raise refused(field, f"{str(path)!r} is no secret", why="it is too large")
    secret = secret_in(content)
    if not secret:
        raise refused(field, f"{str(path)!r} is empty", remedy="coterie keygen > FILE")
    if Path(path).stat().st_mode & stat.S_IROTH:
        exposed = "secret_file: %s can be read by every user; try: chmod 600"
        if field == "disk_key_file":
            exposed = "disk_key_file: %s can be read by every user; try: chmod 600"
        log.warning(exposed, path, extra=log_event("secret.exposed", "path"))
    return secret


def secret_in(content: str | bytes) -> bytes:
    """The secret in a text or a file, without what editors and shells add: white space, a
    byte-order mark, the zeros of UTF-16.
    """
    if isinstance(content, str):
        content = content.encode(errors="surrogateescape")
    encoding = json.detect_encoding(content)
    marked = encoding in ("utf-8-sig", "utf-16", "utf-32")
    with suppress(UnicodeDecodeError):
        text = content.decode(encoding)
        if (marked or text.isascii()) and all(line.isprintable() for line in text.splitlines()):
            content = text.encode()  # other content is random bytes, and stays
    return content.strip()
