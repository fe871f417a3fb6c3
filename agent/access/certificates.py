"""The certificate of an agent's HTTP servers, and those that they ask of their clients.

The files are read again when one of them has changed, so a renewal needs no restart. Connections
that are open go on with what they began with.
"""

from __future__ import annotations

import logging
import math
import socket
import ssl
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import trio

from coterie.agent.access.tokens import Stamp, stamp
from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event

log = logging.getLogger("coterie")

SOON = 14 * 86400
"""Seconds before the end of a certificate, from which on the log warns of it."""

PROTOCOLS = ["h2", "http/1.1"]
"""What the server speaks, by ALPN: the first that the client offers as well. Proxies in Go offer
both, and send gRPC over what they get.
"""

HANDSHAKE_SECONDS = 10.0
"""Seconds in which the handshake of TLS has to end."""

HANDSHAKE = b"\x16"
"""The first byte of a client that speaks TLS: the type of a record (RFC 8446, section 5.1)."""

FAREWELL_SECONDS = 0.1
"""Seconds for the last word of TLS, which a client that stands still may not take."""


class Certificates:
    """The TLS settings of a server. `ConfigError` when they cannot be used at the start."""

    def __init__(
        self, cert: str | Path, key: str | Path | None, client_ca: str | Path | None
    ) -> None:
        """Without `key`, it is in the file of `cert`. With `client_ca`, clients need a certificate
        of one of these authorities.
        """
        self._cert = Path(cert)
        self._key = None if key is None else Path(key)
        self._client_ca = None if client_ca is None else Path(client_ca)
        self._stamps = self._look()
        self._context = self._made()

    def context(self) -> ssl.SSLContext:
        """The settings for the next connection. Files that cannot be used are no reason to stop:
        one of them may be about to change too.
        """
        if (stamps := self._look()) != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._made()
            except ConfigError as error:
                log.warning(
                    "%s; the certificate as it was is used on",
                    error,
                    extra=log_event("certificate.refused", "reason"),
                )
            else:
                log.info(
                    "%s: the certificate was read again",
                    self._cert,
                    extra=log_event("certificate.read", "path"),
                )
        self._warn()
        return self._context

    @property
    def for_clients(self) -> bool:
        """Whether clients need one too."""
        return self._client_ca is not None

    def secure(self, stream: trio.SocketStream) -> trio.SSLStream[trio.SocketStream]:
        """A connection that begins with the handshake of TLS."""
        return trio.SSLStream(stream, self.context(), server_side=True, https_compatible=True)

    def expiry(self) -> float:
        """When the certificate expires that clients get now, in seconds since 1970."""
        self.context()
        return self._ends

    def _look(self) -> list[Stamp]:
        return [stamp(path) for path in (self._cert, self._key, self._client_ca) if path]

    def _made(self) -> ssl.SSLContext:
        """The settings from the files as they are."""
        cert, key = self._cert, self._key or self._cert
        setting = "http_cert" if self._key is None else "http_key"
        text = read("http_cert", cert)
        if self._key is not None:
            read("http_key", key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(PROTOCOLS)
        try:
            context.load_cert_chain(cert, key, password=lambda: _refuse_password(setting, key))
        except ssl.SSLError as error:
            if error.reason == "KEY_VALUES_MISMATCH":
                what = f"the key in {str(key)!r} does not fit the certificate in {str(cert)!r}"
                raise ConfigError(setting, what) from None
            what = f"{str(cert)!r} has no certificate with its key in PEM form"
            if self._key is not None:
                what = f"{str(cert)!r} and {str(key)!r} are no certificate and its key in PEM form"
            raise ConfigError(setting, what, why=error.reason or "") from None
        if self._client_ca is not None:
            read("http_client_ca", self._client_ca)
            try:
                context.load_verify_locations(self._client_ca)
            except ssl.SSLError:
                what = f"{str(self._client_ca)!r} has no certificate in PEM form"
                raise ConfigError("http_client_ca", what) from None
            context.verify_mode = ssl.CERT_REQUIRED
        if key.stat().st_mode & stat.S_IROTH:
            log.warning(
                "%s: %s can be read by every user; try: chmod 600",
                setting,
                key,
                extra=log_event("certificate.key_exposed", "setting", "path"),
            )
        begins, self._ends = validity(text)
        if begins > time.time():
            log.error(
                "http_cert: the certificate in %s is valid from %s on",
                cert,
                date(begins),
                extra=log_event("certificate.early", "path", "date"),
            )
        self._said = math.inf
        self._warn()
        return context

    def _warn(self) -> None:
        """Say once of each certificate that it expires soon, and once that it has."""
        left = self._ends - time.time()
        stage = 0 if left < 0 else SOON
        if left > SOON or stage >= self._said:
            return
        self._said = stage
        if left < 0:
            text = "http_cert: the certificate in %s has expired on %s, so clients refuse it"
            log.error(
                text,
                self._cert,
                date(self._ends),
                extra=log_event("certificate.expired", "path", "date"),
            )
        else:
            text = "http_cert: the certificate in %s expires on %s"
            log.warning(
                text,
                self._cert,
                date(self._ends),
                extra=log_event("certificate.expiring", "path", "date"),
            )


async def first_byte(stream: trio.SocketStream) -> bytes:
    """What the client begins with, which stays to be read; nothing if it is silent or has gone."""
    with trio.move_on_after(HANDSHAKE_SECONDS), suppress(OSError):
        return await stream.socket.recv(1, socket.MSG_PEEK)
    return b""


async def has_shaken_hands(stream: trio.SSLStream[trio.SocketStream]) -> bool:
    """Whether the handshake of TLS succeeds."""
    try:
        with trio.fail_after(HANDSHAKE_SECONDS):
            await stream.do_handshake()
    except (trio.BrokenResourceError, trio.TooSlowError):
        if alert := stream._outgoing.read():  # trio keeps to itself why it failed (as of 0.35)
            with (
                suppress(trio.BrokenResourceError, trio.ClosedResourceError),
                trio.move_on_after(FAREWELL_SECONDS),
            ):
                await stream.transport_stream.send_all(alert)
                await stream.transport_stream.send_eof()
                while await stream.transport_stream.receive_some():
                    pass  # the system would reset the connection for what is left, and the alert
        return False
    return True


async def close(stream: trio.SocketStream | trio.SSLStream[trio.SocketStream]) -> None:
    """Close a connection. With TLS, tell the client that it is no break."""
    if isinstance(stream, trio.SSLStream):
        with trio.CancelScope(deadline=trio.current_time() + FAREWELL_SECONDS, shield=True):
            await stream.aclose()
    await trio.aclose_forcefully(stream)


def _refuse_password(setting: str, key: Path) -> str:
    """Called for a key that is encrypted; without this, OpenSSL would ask at the terminal."""
    remedy = f"openssl pkey -in {key} -out FILE"
    raise ConfigError(setting, f"the key in {str(key)!r} has a passphrase", remedy=remedy)


def read(setting: str, path: Path) -> str:
    """The text of a file that a setting names."""
    try:
        return path.read_bytes().decode(errors="replace")
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or str(error)
        raise ConfigError(setting, f"cannot read {str(path)!r}", why=why) from None


def date(seconds: float) -> str:
    """A time since 1970 for a reader."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def validity(text: str) -> tuple[float, float]:
    """From when and until when the first certificate in a PEM file is valid, in seconds since 1970.

    `ssl` tells this of the certificates of peers only.
    """
    begin, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    pem = begin + text.partition(begin)[2].partition(end)[0] + end
    (_, certificate), *_ = _parts(ssl.PEM_cert_to_DER_cert(pem))
    (_, signed), *_ = _parts(certificate)
    fields = [content for tag, content in _parts(signed) if tag != VERSION]
    _serial, _algorithm, _issuer, valid, *_ = fields
    (first, begins), (last, ends) = _parts(valid)
    return _time(first, begins), _time(last, ends)


VERSION, UTC_TIME = 0xA0, 0x17
"""Tags of fields in a certificate (RFC 5280, 4.1)."""


def _parts(data: bytes) -> Iterator[tuple[int, bytes]]:
    """The fields of a sequence in DER: tag, length, content (X.690, 8.1)."""
    while data:
        tag, length, start = data[0], data[1], 2
        if length > 0x7F:
            start += length & 0x7F
            length = int.from_bytes(data[2:start], "big")
        yield tag, data[start : start + length]
        data = data[start + length :]


def _time(tag: int, content: bytes) -> float:
    """A time in seconds since 1970. One with two digits for its year is before 2050."""
    text = content.decode()
    if tag == UTC_TIME:
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()
