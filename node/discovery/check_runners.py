"""One run of a check: by HTTP, TCP, gRPC or a command.

Each returns a state and a line for people. Nothing is raised, whatever the other side does, and
nothing takes longer than the time-out of the check.
"""

from __future__ import annotations

import math
import os
import shlex
import ssl
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import cache
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urljoin, urlsplit

import trio

from coterie.node.commands.command_runs import Run, fault_of
from coterie.node.discovery.host_names import host_names
from coterie.node.errors import leaves
from coterie.node.redaction import NAMED, without
from coterie.node.service_definitions import Check

if TYPE_CHECKING:
    import h11  # only a check by HTTP needs it

OUTPUT_MAX = 4096
"""The most bytes that are read of an answer, as in Consul."""

REDIRECTS_MAX = 5
"""So many times an answer may point elsewhere."""

AS_THEY_ARE = "%/:?#[]@!$&'()*+,;=~"
"""The characters of a URL that are sent as such. Others, like a space, are sent as ``%20``."""

HEALTH = "/grpc.health.v1.Health/Check"
"""The method of gRPC's health checking protocol, version 1."""

SERVING = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}
"""Its answers."""


async def probe(
    check: Check, slots: AbstractAsyncContextManager[object] | None = None
) -> tuple[str, str]:
    """Run a check once: its state, and why. It runs in one of the `slots`, and has none while it
    waits for a name server.
    """
    kinds: dict[str, Callable[[Check], Awaitable[tuple[str, str]]]]
    kinds = {"http": ask_http, "tcp": ask_tcp, "grpc": ask_grpc, "command": run_command}
    # A command is ended by `Run`, which needs time for that.
    left = math.inf if check.kind == "command" else check.timeout
    try:
        began = trio.current_time()
        with trio.move_on_after(left) as looking:
            if check.target:
                await host_names().addresses(place(check).hostname or "")
        if not looking.cancelled_caught:
            left -= trio.current_time() - began
            async with slots or nullcontext():
                with trio.move_on_after(left):
                    status, output = await kinds[check.kind](check)
                    return status, without(output, secrets(check))
    except Exception as error:  # noqa: BLE001  # whatever is there is the result of the check
        cause = error.__cause__ if isinstance(error, trio.BrokenResourceError) else None
        return "critical", f"{shown(check)}: {reason(cause or error)}"
    return "critical", f"{shown(check)}: no answer within {check.timeout:g} s"


def place(check: Check) -> SplitResult:
    """Where a check asks, as the parts of a URL."""
    return urlsplit(check.target if check.kind == "http" else f"//{check.target}")


def shown(check: Check) -> str:
    """The same for people: without a login and a query, which may have passwords."""
    url = place(check)
    url = url._replace(netloc=url.netloc.rpartition("@")[2], query="", fragment="")
    return url.geturl().removeprefix("//")


def secrets(check: Check) -> Iterator[str]:
    """The passwords in a check: a server may repeat what it is sent."""
    url = place(check)
    if url.password is not None:
        yield from (url.password, unquote(url.password))
    yield from (value for _, value in parse_qsl(url.query))
    for name, value in check.headers:
        if NAMED.search(name):
            yield from (value, value.rpartition(" ")[2])


def reason(error: BaseException) -> str:
    """Why there is no answer."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"no TLS there: {(error.reason or str(error)).replace('_', ' ').lower()}"
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)  # trio's own text has the address again
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


async def ask_tcp(check: Check) -> tuple[str, str]:
    """Connect, and say nothing."""
    stream = await connect(check, place(check), tls=check.tls)
    await trio.aclose_forcefully(stream)
    return "passing", f"{shown(check)}: connected"


async def run_command(check: Check) -> tuple[str, str]:
    """Run a command: status 0 is passing, 1 a warning, and all others are critical."""
    run = Run(shlex.join(check.command), answers=False)
    await run.carry_out({"COTERIE_CHECK": check.id}, b"", check.timeout)
    printed = run.output.first[:OUTPUT_MAX].decode(errors="replace").strip()
    status = "warning" if run.fault == fault_of(1) else "critical" if run.fault else "passing"
    return status, printed or (run.fault and f"the command {run.fault}")


async def ask_http(check: Check) -> tuple[str, str]:
    """Send a request: 2xx is passing, 429 a warning, and all others are critical."""
    url = urlsplit(check.target)
    number, phrase, location, body = await request(check, url)
    for _ in range(REDIRECTS_MAX if check.redirects else 0):
        url = urlsplit(urljoin(url.geturl(), location))
        if not location or not 300 < number < 400 or url.scheme not in ("http", "https"):
            break
        number, phrase, location, body = await request(check, url)
    status = "passing" if 200 <= number < 300 else "warning" if number == 429 else "critical"
    return status, f"{number} {phrase}: {body}".removesuffix(": ")


async def request(check: Check, url: SplitResult) -> tuple[int, str, str, str]:
    """One request: the number and the phrase of the answer, where it points, and its text."""
    import h11

    own = url.netloc == urlsplit(check.target).netloc  # others get no password
    headers = {"host": url.netloc.rpartition("@")[2], "user-agent": "coterie", "accept": "*/*"}
    if url.username is not None:
        login = f"{unquote(url.username)}:{unquote(url.password or '')}"
        headers["authorization"] = f"Basic {b64encode(login.encode()).decode()}"
    body = check.body.encode()
    given = [(name.lower(), value) for name, value in check.headers if own]
    for name, _ in given:
        headers.pop(name, None)
    headers |= {"connection": "close", "content-length": str(len(body))}
    given = [(name, value) for name, value in given if name not in headers]
    target = quote(f"{url.path or '/'}{url.query and '?'}{url.query}", safe=AS_THEY_ARE)
    talk = h11.Connection(h11.CLIENT)
    stream = await connect(check, url, tls=url.scheme == "https")
    try:
        start = h11.Request(method=check.method, target=target, headers=[*headers.items(), *given])
        sent = [talk.send(event) for event in (start, h11.Data(data=body), h11.EndOfMessage())]
        await stream.send_all(b"".join(part for part in sent if part))
        answer, text = await _first(talk, stream), b""
        # The status decides, so the text has half of the time that is left, and may break off.
        left = trio.current_effective_deadline() - trio.current_time()
        with (
            trio.move_on_after(left / 2),
            suppress(h11.RemoteProtocolError, trio.BrokenResourceError),
        ):
            while len(text) < OUTPUT_MAX:
                event = talk.next_event()
                if event is h11.NEED_DATA:
                    talk.receive_data(bytes(await stream.receive_some(OUTPUT_MAX)))
                elif isinstance(event, h11.Data):
                    text += event.data
                else:
                    break
    finally:
        await trio.aclose_forcefully(stream)
    location = dict(answer.headers).get(b"location", b"").decode("latin-1")
    shown = text[:OUTPUT_MAX].decode(errors="replace").strip()
    return answer.status_code, answer.reason.decode("latin-1"), location, shown


async def _first(talk: h11.Connection, stream: trio.abc.Stream) -> h11.Response:
    """The status and the headers of an answer."""
    import h11

    while not isinstance(event := talk.next_event(), h11.Response):
        if event is h11.NEED_DATA:
            data = bytes(await stream.receive_some(OUTPUT_MAX))
            if not data:
                raise EOFError("the connection was closed without an answer")
            talk.receive_data(data)
    return event


async def ask_grpc(check: Check) -> tuple[str, str]:
    """Ask by gRPC's health checking protocol. The request is plain HTTP/2 with a message of one
    field, so no other package is needed.
    """
    from h2.config import H2Configuration
    from h2.connection import H2Connection
    from h2.events import DataReceived, ResponseReceived, StreamEnded, StreamReset, TrailersReceived

    parts = place(check)
    target, name = parts.netloc.rpartition("@")[2], parts.path[1:].encode()
    message = b"\x0a" + varint(len(name)) + name if name else b""
    talk = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
    talk.initiate_connection()
    talk.send_headers(
        1,
        [
            (":method", "POST"),
            (":scheme", "https" if check.tls else "http"),
            (":path", HEALTH),
            (":authority", target),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            *((name.lower(), value) for name, value in check.headers),
        ],
    )
    talk.send_data(1, b"\0" + len(message).to_bytes(4, "big") + message, end_stream=True)
    stream = await connect(check, parts, tls=check.tls, speaks="h2")
    headers: dict[str, str] = {}
    answer, over = b"", False
    try:
        while not over and len(answer) < OUTPUT_MAX:
            await stream.send_all(talk.data_to_send())
            data = await stream.receive_some(OUTPUT_MAX)
            if not data:
                return "critical", f"{shown(check)}: the connection was closed"
            for event in talk.receive_data(data):
                if isinstance(event, ResponseReceived | TrailersReceived):
                    headers |= {str(name): str(value) for name, value in event.headers}
                elif isinstance(event, DataReceived):
                    answer += event.data
                over = over or isinstance(event, StreamEnded | StreamReset)
    finally:
        await trio.aclose_forcefully(stream)
    if headers.get("grpc-status") != "0":
        why = unquote(headers.get("grpc-message", "")) or f"HTTP status {headers.get(':status')}"
        return "critical", f"{shown(check)}: {why} (gRPC status {headers.get('grpc-status')})"
    number = answer[6] if answer[5:6] == b"\x08" and len(answer) > 6 else 0
    return (
        "passing" if number == 1 else "critical",
        f"{shown(check)}: {SERVING.get(number, number)}",
    )


def varint(number: int) -> bytes:
    """A length as protobuf writes it."""
    more = number >> 7
    return bytes([number & 127 | 128]) + varint(more) if more else bytes([number])


async def connect(
    check: Check, to: SplitResult, *, tls: bool, speaks: str = "http/1.1"
) -> trio.abc.Stream:
    """A connection to the host and port of a URL: the first of its addresses that takes it."""
    host, port = to.hostname or "", to.port or (443 if tls else 80)
    hosts = await host_names().addresses(host)
    stream = await connected(hosts, port, check.timeout / len(hosts))
    if not tls:
        return stream
    secured = trio.SSLStream(
        stream,
        context(verify=check.verify, speaks=speaks),
        server_hostname=check.server_name or host,
        https_compatible=True,
    )
    try:
        await secured.do_handshake()
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise
    return secured


async def connected(hosts: list[str], port: int, patience: float) -> trio.SocketStream:
    """A connection to the first address that takes one within so many seconds."""
    error: BaseException = TimeoutError("no connection")
    for host in hosts:
        try:
            with trio.move_on_after(patience):
                return await trio.open_tcp_stream(host, port)
        except OSError as refused:
            error = next(leaves(refused.__cause__ or refused))
    raise error


@cache
def context(*, verify: bool, speaks: str) -> ssl.SSLContext:
    """How TLS is spoken: to read the known authorities takes some milliseconds."""
    made = ssl.create_default_context()
    made.set_alpn_protocols([speaks])
    if not verify:
        made.check_hostname, made.verify_mode = False, ssl.CERT_NONE
    return made
