"""What `coterie doctor` finds out where no agent answers: of settings, files and ports.

It changes nothing, and asks no other machine: only other agents of this one.
"""

from __future__ import annotations

import logging
import os
import shlex
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socket import SOCK_DGRAM
from urllib.parse import urlsplit

import psutil  # type: ignore[import-untyped]

from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import TokenFile
from coterie.agent.client import (
    AgentProblemError,
    AgentSilentError,
    AgentUnreachableError,
    AgentUntrustedError,
    Client,
)
from coterie.agent.command_handlers import missing
from coterie.agent.diagnosis.findings import Finding, shortage
from coterie.agent.process.log_format import RecentEvents
from coterie.gossip import Address
from coterie.node.config import Config, misspelt
from coterie.node.errors import ConfigError, StartError
from coterie.node.key_derivation import as_key
from coterie.node.network.addresses import FILE, HTTP_PORT
from coterie.node.network.join_files import lines_of
from coterie.node.network.udp import is_everywhere, is_local, is_number, plain
from coterie.node.storage.disk import LOCK, is_used, unsealed

log = logging.getLogger("coterie")

AS_ROOT = "coterie doctor as root, which names it"

ANSWER_SECONDS = 1.0
"""Seconds that another agent of this machine has to answer."""

PLACES_SHOWN = 8
"""Addresses of other agents that are shown."""


def examine(
    agent: str, file: str | None, error: AgentUnreachableError | None = None
) -> Iterator[Finding]:
    """All that may keep an agent from answering at this address. `file` has its settings, and
    `error` says what is known already.
    """
    host = urlsplit(agent).hostname
    if host is not None and host != "localhost" and not (is_number(host) and is_local(host)):
        yield Finding("agent", f"{host} is another machine", "coterie doctor there")
        return
    ports, running = Ports(), [*agents()]
    if agent.startswith("unix:"):
        there = None
        yield from _socket(Path(agent.removeprefix("unix:")))
    else:
        port = urlsplit(agent).port or HTTP_PORT
        there = ports.tcp(Address("127.0.0.1" if host == "localhost" else str(host), port))
        is_agent = there is not None and there.pid in running
        known = isinstance(error, AgentUntrustedError)
        known |= is_agent and not isinstance(error, AgentSilentError)
        if there is not None and not known:
            yield _silent(there, f"TCP port {port}", is_agent=is_agent)
    places = [] if there is not None else _answering(ports, running)
    if places:
        what = f"agents of this machine listen at {', '.join(places[:PLACES_SHOWN])}"
        yield Finding("agent", what, f"--agent {places[0]}")
    yield from _settings(file, ports, running)


def _answering(ports: Ports, running: Collection[int]) -> list[str]:
    """Where agents of this machine answer, for `--agent`. They listen at other addresses too, for
    DNS or for Consul's clients.
    """
    found = dict.fromkeys(place for pid in running for place in ports.called(pid))
    return list(filter(None, map(_answered, found)))


def _answered(place: str) -> str:
    """The address of an agent for `--agent`; empty if it answers no commands there."""
    url = place if place.startswith("unix:") else f"http://{place}"
    try:
        with Client(url, timeout=ANSWER_SECONDS) as agent:
            agent.get("v1", "status")
    except AgentProblemError as problem:
        return place if problem.status in (401, 403) else ""
    except AgentUnreachableError as error:
        return f"https://{place}" if error.remedy == "https://" else ""
    return place


def _settings(file: str | None, ports: Ports, running: Collection[int]) -> list[Finding]:
    """What is wrong with the settings, and what an agent would warn of as it reads them."""
    findings: list[Finding] = []
    with heard() as said:
        try:
            config = Config.load(file)
            findings += [Finding("settings", sentence) for sentence in warnings(config)]
            member = ports.udp(config.bind_address)
            runs = member is not None and member.pid in running
            findings += _directory(config, runs=runs)
            if member is not None and not runs:
                port = config.bind_address.port
                what = f"{member} has UDP port {port}, which these settings name"
                remedy = "another --bind, or end that process" if member.pid else AS_ROOT
                findings.append(Finding("port", what, remedy))
        except ConfigError as error:
            findings.append(Finding("settings", str(error)))
    return findings + [Finding("settings", sentence) for sentence in said]


@contextmanager
def heard() -> Iterator[list[str]]:
    """What is logged meanwhile as a warning: a list that is complete at the end."""
    events, said = RecentEvents(), list[str]()
    log.addHandler(events)
    try:
        yield said
    finally:
        log.removeHandler(events)
        said += [event.message for event in events.since(0, logging.WARNING)]


def warnings(config: Config) -> list[str]:
    """What an agent would warn of as it starts, beside what is logged here as well, when the files
    are read. `ConfigError` for what keeps it from starting.
    """
    if config.http_cert is not None:
        Certificates(config.http_cert, config.http_key, config.http_client_ca)
    if config.http_tokens is not None:
        TokenFile(config.http_tokens)
    found = [message.text for message in misspelt() + missing(config)]
    for address in config.join:
        if address.startswith(FILE):
            try:
                lines_of(address)
            except OSError as error:
                found.append(f"join: {address}: {error.strerror or error}")
    if config.secret_bytes and as_key(config.secret_bytes) is None:
        found.append("the secret is a passphrase, which can be guessed; try: coterie keygen")
    if not all(map(as_key, config.disk_secrets)):
        found.append("a disk key is a passphrase, which can be guessed; try: coterie keygen")
    return found


def check_directory(config: Config) -> None:
    """`ConfigError` when no user's agent could use the data directory."""
    if config.data_dir is not None and not (there := _existing(config.data_dir)).is_dir():
        raise ConfigError("data_dir", f"{there} is not a directory", remedy="another --data-dir")
    if (error := _sealed(config)) is not None:
        raise ConfigError("disk_key", error.what, why=error.why, remedy=error.remedy)


def _sealed(config: Config) -> StartError | None:
    """Why the disk keys do not open the data directory, if they do not."""
    if config.data_dir is not None:
        try:
            unsealed([Path(config.data_dir)], config.disk_secrets)
        except StartError as error:
            return error
    return None


def forbidden(config: Config) -> list[str]:
    """The files of the agent that this user may not write to. The agent may run as another user, so
    this is not an error.
    """
    found = []
    log_file = None if config.audit is None else Path(config.audit)
    if log_file is not None and not log_file.exists():
        log_file = log_file.parent
    for setting, path in (("data_dir", config.data_dir), ("audit", log_file)):
        if path is not None and os.path.exists(path) and not os.access(path, os.W_OK):
            what = f"this user may not write to {path}, which belongs to {_owner(Path(path))}"
            remedy = "coterie config check as the user of the agent, or chown"
            found.append(str(ConfigError(setting, what, remedy=remedy)))
    return found


def _directory(config: Config, *, runs: bool) -> Iterator[Finding]:
    """What is wrong with the data directory. An agent that `runs` uses it."""
    if config.data_dir is None:
        return
    directory = Path(config.data_dir)
    there = _existing(directory)
    if not there.is_dir():
        yield Finding("data_dir", f"{there} is not a directory", "another --data-dir")
    elif not os.access(there, os.W_OK | os.X_OK):
        what = f"this user may not write to {there}, which belongs to {_owner(there)}"
        yield Finding("data_dir", what, "coterie doctor as the user of the agent, or chown")
    elif not runs and (directory / LOCK).exists() and is_used(directory):
        yield Finding("data_dir", f"a process that runs uses {directory}", "wait for its end")
    elif (error := _sealed(config)) is not None:
        yield Finding("disk_key", f"{error.what} ({error.why})", error.remedy)
    yield from shortage(there, shutil.disk_usage(there).free)


def _existing(directory: str | Path) -> Path:
    """What this user sees of the way to a directory: all of it, or the nearest one around it."""
    path = Path(directory)
    return next(each for each in (path, *path.absolute().parents) if os.path.exists(each))


def _owner(path: Path) -> str:
    with suppress(KeyError):
        return path.owner()
    return f"user {path.stat().st_uid}"


def _socket(path: Path) -> Iterator[Finding]:
    there = _existing(path)
    if there != path and os.access(there, os.X_OK):
        yield Finding("agent", f"there is no {path}", f"coterie agent --http unix:{path}")
    elif not os.access(there, os.W_OK):
        what = f"this user may not use {there}, which belongs to {_owner(there)}"
        yield Finding("agent", what, "that user, or one of its group")


def _silent(process: Process, what: str, *, is_agent: bool) -> Finding:
    """About a process that has the port of the agent, and does not answer."""
    if process.pid is None:
        return Finding("port", f"{process} has {what}, and does not answer as an agent", AS_ROOT)
    if process.is_stopped:
        return Finding(
            "agent", f"{process} has {what}, and is stopped", f"kill -CONT {process.pid}"
        )
    if is_agent:
        text = f"{process} has {what}, and is busy or hangs"
        return Finding("agent", text, "its log, or a longer --timeout")
    return Finding(
        "port", f"{process} has {what}, and is not an agent", "another --http and --agent"
    )


COMMAND_SHOWN = 60
"""Characters of a command that are shown."""


class Process:
    """A process; its id is None when this user may not know it."""

    def __init__(self, pid: int | None) -> None:
        self.pid = pid
        self.is_stopped = False
        self._name = "a process of another user"
        with suppress(psutil.Error):
            if pid is not None:
                found = psutil.Process(pid)
                words = [word.rpartition("/")[2] for word in found.cmdline()]
                command = shlex.join(words) or found.name()
                if len(command) > COMMAND_SHOWN:
                    command = command[: COMMAND_SHOWN - 1] + "…"
                self._name = f"process {pid} ({command}) of {found.username()}"
                self.is_stopped = found.status() == psutil.STATUS_STOPPED

    def __str__(self) -> str:
        """How it is called in a sentence."""
        return self._name


class Ports:
    """Who listens where on this machine, at one moment."""

    def __init__(self) -> None:
        self._udp: list[tuple[Address, int | None]] = []
        self._tcp: list[tuple[Address, int | None]] = []
        with suppress(psutil.AccessDenied):  # some systems tell only their administrator
            for each in psutil.net_connections("inet"):
                if each.laddr and (each.type == SOCK_DGRAM or each.status == psutil.CONN_LISTEN):
                    found = self._udp if each.type == SOCK_DGRAM else self._tcp
                    found.append((Address(plain(each.laddr.ip), each.laddr.port), each.pid))

    def udp(self, address: Address) -> Process | None:
        """The process that keeps others from binding this address; None when it is free."""
        return _holder(self._udp, address)

    def tcp(self, address: Address) -> Process | None:
        return _holder(self._tcp, address)

    def called(self, pid: int) -> list[str]:
        """The addresses at which a process can be called over TCP, and its Unix sockets."""
        found = [str(reached(address)) for address, owner in self._tcp if owner == pid]
        with suppress(psutil.Error):
            sockets = psutil.Process(pid).net_connections("unix")
            found += [f"unix:{each.laddr}" for each in sockets if str(each.laddr).startswith("/")]
        return found


def reached(address: Address) -> Address:
    """Where programs of this machine reach what listens at this address."""
    here = "::1" if ":" in address.host else "127.0.0.1"
    return address._replace(host=here) if is_everywhere(address) else address


def _holder(found: list[tuple[Address, int | None]], wanted: Address) -> Process | None:
    for bound, pid in found:
        meet = bound.host == wanted.host or is_everywhere(bound) or is_everywhere(wanted)
        if bound.port == wanted.port and meet:
            return Process(pid)
    return None


def agents() -> Iterator[int]:
    """The ids of the agents that run here, as far as this user may know."""
    for each in psutil.process_iter(["cmdline"]):
        words = [word.rpartition("/")[2] for word in each.info["cmdline"] or ()]
        by_verb = "agent" in words and "coterie" in words[: words.index("agent")]
        if by_verb or "coterie.cli.child_agent" in words:
            yield each.pid
