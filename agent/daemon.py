"""The daemon: a `Node` and its HTTP server in one trio nursery, until a signal or a leave.

What answers requests is imported once the node is ready, or with the first request: many agents
that start at once become members sooner. Nothing is imported later, since an upgrade may remove the
files. An error there is logged and tried again, and never ends the node.

The first SIGTERM or SIGINT leaves the cluster gracefully, which is bounded to seconds; `signals`
has the rest. Whatever is written to stderr goes through a thread (`log_stream`).
"""

from __future__ import annotations

import atexit
import logging
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from importlib.util import find_spec
from types import TracebackType

import trio

from coterie.agent import discovery_listeners as interfaces
from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import TokenFile
from coterie.agent.command_handlers import Handlers, missing
from coterie.agent.discovery_listeners import Interfaces
from coterie.agent.process.listeners import Listeners, opened
from coterie.agent.process.log_format import FORMATS, RECENT, JsonFormat
from coterie.agent.process.log_stream import LogStream, PrintedLines
from coterie.agent.process.memory import settle, share_heap
from coterie.agent.process.reloading import Reloading
from coterie.agent.process.signals import Signals, Terminal
from coterie.agent.process.systemd import Supervisor
from coterie.gossip import Address, MemberEvent, NameConflict
from coterie.node import internal_api as inner
from coterie.node.config import Config, HostName
from coterie.node.errors import NodeClosed, NodeError, StartError, leaves
from coterie.node.log_events import log_event
from coterie.node.log_prefix import NAMES
from coterie.node.network.udp import is_loopback
from coterie.node.node import Node
from coterie.node.subscriptions import EventReader, Lagged

log = logging.getLogger("coterie")

MEMBER_EVENTS = {
    "MemberJoined": log_event("member.joined", "member", "address"),
    "MemberSuspected": log_event("member.suspected", "member", "address"),
    "MemberRecovered": log_event("member.recovered", "member", "address"),
    "MemberFailed": log_event("member.failed", "member", "address"),
    "MemberLeft": log_event("member.left", "member", "address"),
    "MemberUpdated": log_event("member.updated", "member", "address"),
}

SERVER = ("starlette", "httptools", "h2")
"""Packages that an agent needs for its HTTP server, and a `Node` does not."""

LATER = ("coterie.agent.grpc.dispatch", "coterie.node.discovery.check_runners", "h11")
"""What is otherwise imported when it is first used."""

IMPORTING = trio.CapacityLimiter(1)
"""A thread of its own: those that all share may wait for a name server."""

LAST_LINES = 1.0
"""Seconds that a process which ends waits for its last lines to be written."""

READINESS_SECONDS = 0.25
"""Seconds without a datagram after which is looked whether the agent is ready."""

NAMED_WITHIN = 2.0
"""Seconds that an agent without a name of its own waits for other members before it tells its name:
mostly ten times as long as they take."""

SERVER_RETRY = 10.0
"""Seconds after which a server that could not be imported, or has failed, is started again."""


def run(config: Config, read: Callable[[], Config] | None = None) -> None:
    """Run an agent until it has left. `read` reads the settings again, after SIGHUP.

    `StartError` when a port or a directory cannot be used, `DiskError` when the state cannot be
    saved any more, `ModuleNotFoundError` when the extra with the HTTP server is not installed.
    """
    assert config.http is not None, "an agent has an HTTP address"
    for name in SERVER:
        if find_spec(name) is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    share_heap()
    signals, ended = Signals(say_last), False
    signals.take()
    try:
        with opened(config) as listeners, interfaces.opened(config) as discovery, traces(config):
            reloading = Reloading(config, read or (lambda: config))
            trio.run(serve_until_signal, config, listeners, signals, reloading, discovery)
        ended = True
    except BaseExceptionGroup as group:
        errors = [*leaves(group)]
        if not all(isinstance(error, NodeError) for error in errors):
            raise
        raise errors[0] from None
    finally:
        signals.release(ended=ended)


def traces(config: Config) -> AbstractContextManager[None]:
    """Send spans, if that is set; `StartError` when the packages for it are not installed."""
    if not config.traces:
        return nullcontext()
    try:
        from coterie.agent.diagnosis.agent_traces import exporting
    except ModuleNotFoundError as error:
        what, remedy = "traces cannot be sent", "pip install 'coterie[otel]'"
        raise StartError(what, why=str(error), remedy=remedy) from None
    return exporting(str(config.name))


def log_to_stderr(log_format: str = "text") -> None:
    """Log one line an event, in this format. From now on, nothing that is written to stderr waits
    for its reader, tracebacks and the last error included.
    """
    form, stream, stderr = FORMATS[log_format](), sys.stderr, sys.__stderr__
    if stderr is not None and sys.stderr is stderr:
        sys.stderr = stream = queue = LogStream(stderr.fileno(), stderr.encoding, form)
        atexit.register(queue.drain, LAST_LINES)
        if isinstance(form, JsonFormat):
            sys.stderr, sys.excepthook = PrintedLines(queue, form), log_crash
    handler = logging.StreamHandler(stream)
    handler.setFormatter(form)
    log.removeFilter(NAMES)
    logging.basicConfig(level=logging.INFO, handlers=[handler, RECENT])


def log_crash(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Log an error that ends the process, with its traceback in the same line."""
    log.critical(
        "the agent has ended, because of an error in it",
        exc_info=(kind, error, trace),
        extra=log_event("agent.crashed"),
    )


def say_last(text: str) -> None:
    """Write a line just before the process ends without its usual steps."""
    print(f"coterie: {text}", file=sys.stderr)
    if isinstance(sys.stderr, LogStream | PrintedLines):
        sys.stderr.drain(LAST_LINES)


async def serve_until_signal(
    config: Config,
    listeners: Listeners,
    signals: Signals,
    reloading: Reloading,
    discovery: Interfaces | None = None,
) -> None:
    """Run `serve`, and end it at a signal. A start that still waits, for example for a name server,
    is given up: nobody knows this member yet.
    """
    stop, started = trio.Event(), trio.Event()
    async with trio.open_nursery() as nursery:

        def leave(why: str, number: signal.Signals) -> None:
            text = why if started.is_set() else f"{why} before the start was complete"
            log.info("%s", text, extra=log_event("agent.signalled"))
            signals.leave(number)
            stop.set()
            if not started.is_set():
                nursery.cancel_scope.cancel()

        nursery.start_soon(until_left, watch_signals, signals, leave, reloading.reload)
        await serve(config, listeners, stop, started, reloading, discovery)
        nursery.cancel_scope.cancel()


async def serve(
    config: Config,
    listeners: Listeners,
    stop: trio.Event | None = None,
    started: trio.Event | None = None,
    reloading: Reloading | None = None,
    discovery: Interfaces | None = None,
) -> None:
    """Be a member and answer HTTP, until `stop` is set or ``POST /v1/leave``. `started` is set once
    there is something to leave. `reloading` may change the settings.
    """
    certificates = None
    if config.http_cert is not None:
        certificates = Certificates(config.http_cert, config.http_key, config.http_client_ca)
    tokens = None if config.http_tokens is None else TokenFile(config.http_tokens)
    scheme = "http" if certificates is None else "https"
    url = listeners.url(scheme)
    for message in missing(config):
        log.warning("%s", message.text, extra=message.extra)
    exposed = listeners.http is not None and not is_loopback(listeners.http.getsockname()[0])
    if certificates is None and exposed:
        log.warning(
            "tokens and data pass the network as they are; try: --http-cert",
            extra=log_event("http.unencrypted"),
        )
    stop, left = trio.Event() if stop is None else stop, trio.Event()
    supervisor = Supervisor()
    node, kind_of_handlers = Node(config), Handlers
    if config.audit is not None:
        from coterie.agent.auditing.log import audit_at

        inner.on_erase(node, audit_at(config.audit).forget)
    if config.traces:
        from coterie.agent.diagnosis.agent_traces import TracedHandlers

        kind_of_handlers = TracedHandlers
    events = node.events()  # before the start, so that the first events are logged too
    async with node, trio.open_nursery() as nursery:
        if started is not None:
            started.set()
        nursery.start_soon(until_left, log_events, events, node, supervisor)
        nursery.start_soon(until_left, log_readiness, node, supervisor)
        nursery.start_soon(supervisor.reassure)
        handlers = kind_of_handlers(node, listeners.for_commands(scheme))
        nursery.start_soon(until_left, handlers.run)
        if discovery is not None:
            nursery.start_soon(until_left, discovery.serve, node, certificates)
        if reloading is not None:
            reloading.begin(node, handlers)
        waiting = trio.CancelScope()

        async def answer() -> None:
            # When the node fails, as with its disk, clients that wait still get an answer.
            with trio.CancelScope(shield=True):
                with waiting:
                    await listeners.first_call()
                while not left.is_set():
                    try:
                        serve_http = await trio.to_thread.run_sync(import_server, limiter=IMPORTING)
                        await serve_http(
                            node,
                            url,
                            listeners,
                            certificates=certificates,
                            tokens=tokens,
                            stop=stop.set,
                            until=left.wait,
                        )
                    except Exception:
                        log.exception(
                            "HTTP is not answered; trying again in %g s",
                            SERVER_RETRY,
                            extra=log_event("http.failed", "seconds"),
                        )
                        with trio.move_on_after(SERVER_RETRY):
                            await left.wait()

        if listeners.http is not None and listeners.local is not None:
            log.info(
                "HTTP is answered at %s too",
                listeners.local_url,
                extra=log_event("http.listening", "http"),
            )
        if listeners.health is not None:
            probed = Address(*listeners.health.getsockname()[:2])
            log.info(
                "probes are answered at http://%s",
                probed,
                extra=log_event("http.listening", "http"),
            )
        async with trio.open_nursery() as http:
            http.start_soon(answer)
            if isinstance(config.name, HostName) and config.join:
                nursery.start_soon(until_left, say_ready_by_name, node, url, supervisor)
            else:
                say_ready(node, url, supervisor)
            try:
                await stop.wait()
                log.info("leaving", extra=log_event("agent.leaving"))
                supervisor.stopping()
                handlers.end()
            finally:
                with trio.CancelScope(shield=True):
                    await node.leave()  # the HTTP server still runs: /readyz is 503 now
                    left.set()  # it ends in order: readers of streams can tell a leave from a crash
                    waiting.cancel()
        nursery.cancel_scope.cancel()
    log.info("left", extra=log_event("agent.left"))


async def until_left(work: Callable[..., Awaitable[None]], *args: object) -> None:
    """Do something beside a member, for as long as that is one. A task may begin, or look at the
    node once more, when it has just left; others of its group were cancelled by then.
    """
    try:
        await work(*args)
    except* NodeClosed:
        pass


async def say_ready_by_name(node: Node, url: str, supervisor: Supervisor) -> None:
    """`say_ready`, when the others have taken in this agent: without a name of its own, it has
    another one by then if they have that of this machine.
    """
    with trio.move_on_after(NAMED_WITHIN):
        while not node.readiness.ready:
            await inner.news(node, READINESS_SECONDS)
    if node.phase == "running":
        say_ready(node, url, supervisor)


def say_ready(node: Node, url: str, supervisor: Supervisor) -> None:
    """Tell in the log, and whoever supervises it, that the agent runs, and how it is reached."""
    log.info(
        "ready: name=%s gossip=%s http=%s",
        node.name,
        node.address,
        url,
        extra=log_event("agent.started", "member", "address", "http"),
    )
    supervisor.ready()


def import_server() -> Callable[..., Awaitable[None]]:
    """Import all that an agent may need from now on, and return `serve_http`."""
    from coterie.agent.server.application import serve_http

    for name in LATER:
        with suppress(ModuleNotFoundError):  # of an extra that is not installed
            import_module(name)
    settle()
    return serve_http


async def watch_signals(
    signals: Signals, leave: Callable[[str, signal.Signals], None], reload: Callable[[], None]
) -> None:
    """Call `leave` with the reason at the first SIGTERM or SIGINT, or when the terminal was closed
    in which the agent was started; and `reload` at any other SIGHUP.
    """
    terminal = Terminal()
    async with trio.open_nursery() as nursery:

        async def watch_terminal() -> None:
            await terminal.closed()
            leave("the terminal was closed", signal.SIGHUP)
            nursery.cancel_scope.cancel()

        if not signals.outlives_terminal:
            nursery.start_soon(watch_terminal)
        while (number := await signals.next()) == signal.SIGHUP:
            if not signals.outlives_terminal and await terminal.was_closed():
                leave("SIGHUP: the terminal was closed", number)
                break
            reload()
        else:
            leave(number.name, number)
        nursery.cancel_scope.cancel()


async def log_readiness(node: Node, supervisor: Supervisor) -> None:
    """Log a line when `/readyz` is 200 for the first time. From then on, the files of the package
    are not needed.
    """
    while not node.readiness.ready:
        supervisor.status(readiness_text(node))
        await inner.news(node, READINESS_SECONDS)
    with suppress(Exception):  # the first request tries again, and logs it
        await trio.to_thread.run_sync(import_server, limiter=IMPORTING)
    log.info("%s", readiness_text(node), extra=log_event("agent.ready"))
    supervisor.status(readiness_text(node))


def readiness_text(node: Node) -> str:
    """What `/readyz` answers, with the reason."""
    ready, reason = node.readiness.ready, node.readiness.reason
    return f"/readyz is {200 if ready else 503}{f': {reason}' if reason else ''}"


async def log_events(events: EventReader[MemberEvent], node: Node, supervisor: Supervisor) -> None:
    """Log a line for each membership event, and tell whoever supervises this agent when it is alone
    no longer.
    """
    async for event in events:
        if node.readiness.ready:
            supervisor.status(readiness_text(node))
        if isinstance(event, Lagged):
            log.warning(
                "%d membership events were not logged: too many at once",
                event.missed,
                extra=log_event("log.gap", "count"),
            )
        elif not isinstance(event, NameConflict):  # the node logs that itself
            member = event.member
            kind = type(event).__name__
            log.info(f"{kind}: %s at %s", member.name, member.address, extra=MEMBER_EVENTS[kind])
