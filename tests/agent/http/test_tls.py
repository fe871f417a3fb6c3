"""Tests for HTTPS: certificate renewal, expiry, client certificates and ALPN."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPSConnection
from threading import Thread

import pytest
import trio

from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import generate_token
from coterie.agent.client import AgentUnreachableError, Client
from coterie.agent.http.requests import bodies
from coterie.cli.diagnosis import offline_checks
from coterie.cli.diagnosis.offline_checks import Ports
from coterie.node import ConfigError
from tests.agent.access.certificates import make_ca, make_cert, openssl
from tests.agent.diagnosis.other_processes import hide_agents_of_other_tests  # noqa: F401
from tests.agent.http.elsewhere import ADDRESSES, run_outside_agent_network
from tests.agent.http.served import served
from tests.cli.running import run
from tests.marks import linux_only
from tests.namespaces import networks


def agent_name(client):
    with client:
        return client.get("v1", "status")["name"]


def curl(*arguments):
    line = ["curl", "-sS", "--noproxy", "*", "--max-time", "20", *map(str, arguments)]
    return subprocess.run(line, capture_output=True, text=True, check=False)


async def test_agent_with_certificate_serves_only_https(issuer):
    server = make_cert(issuer, "server")
    async with served(http_cert=server.cert, http_key=server.key) as address:

        def check():
            assert agent_name(Client(f"https://{address}", ca=issuer.cert)) == "agent"
            done = curl("--cacert", issuer.cert, f"https://{address}/v1/status")
            assert json.loads(done.stdout)["http"] == f"https://{address}"
            with pytest.raises(AgentUnreachableError, match=r"cannot verify.*--ca FILE"):
                agent_name(Client(f"https://{address}"))
            with pytest.raises(AgentUnreachableError, match=r"requires HTTPS\); try: https://"):
                agent_name(Client(f"http://{address}"))
            done = curl("--data-binary", "x" * 100_000, f"http://{address}/v1/leave")
            assert json.loads(done.stdout)["status"] == 400
            assert "https://" in json.loads(done.stdout)["detail"]
            line = [sys.executable, "-P", "-m", "coterie", "--agent", address, "--ca", issuer.cert]
            done = subprocess.run([*line, "members"], capture_output=True, text=True, check=True)
            assert "agent" in done.stdout

        await trio.to_thread.run_sync(check)


@pytest.mark.parametrize(
    ("offered", "negotiated"),
    [
        (["h2", "http/1.1"], "h2"),
        (["http/1.1", "h2"], "h2"),
        (["http/1.1"], "http/1.1"),
        ([], None),
    ],
)
async def test_alpn_prefers_http2(issuer, offered, negotiated):
    """Go proxies offer both protocols and send gRPC over whichever is negotiated."""
    server = make_cert(issuer, "server")
    async with served(http_cert=server.cert, http_key=server.key) as address:
        host, port = address.split(":")
        context = ssl.create_default_context(cafile=issuer.cert)
        if offered:
            context.set_alpn_protocols(offered)

        def check():
            with (
                socket.create_connection((host, int(port)), 10) as plain,
                context.wrap_socket(plain, server_hostname=host) as connection,
            ):
                return connection.selected_alpn_protocol()

        assert await trio.to_thread.run_sync(check) == negotiated


async def test_half_close_without_an_alert_gets_the_whole_response(issuer, monkeypatch):
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 0)
    monkeypatch.setattr(bodies, "ITEMS_PER_TIME_CHECK", 1)
    server = make_cert(issuer, "server")
    async with served(http_cert=server.cert, http_key=server.key) as address:
        host, port = address.split(":")
        context = ssl.create_default_context(cafile=issuer.cert)

        def check():
            with Client(f"https://{address}", ca=issuer.cert) as client:
                for key in range(100):
                    client.request("PUT", "v1", "maps", "m", str(key), body="1")
            with (
                socket.create_connection((host, int(port)), 10) as plain,
                # Fail unless the response ends with the agent's close_notify alert.
                context.wrap_socket(
                    plain, server_hostname=host, suppress_ragged_eofs=False
                ) as connection,
            ):
                connection.sendall(b"GET /v1/maps/m HTTP/1.0\r\n\r\n")
                # The method of `SSLSocket` would also stop decrypting.
                socket.socket.shutdown(connection, socket.SHUT_WR)
                output = b"".join(iter(connection.recv, b""))
            assert len(json.loads(output.partition(b"\r\n\r\n")[2])["value"]) == 100

        await trio.to_thread.run_sync(check)


def served_common_name(address, ca):
    """Return the common name in the certificate that a new connection receives."""
    host, port = address.split(":")
    context = ssl.create_default_context(cafile=ca)
    with (
        socket.create_connection((host, int(port)), 10) as plain,
        context.wrap_socket(plain, server_hostname=host) as connection,
    ):
        (((_, name),),) = connection.getpeercert()["subject"]
        return name


async def test_renewed_certificate_applies_to_new_connections_and_keeps_existing_open(
    issuer, tmp_path, caplog
):
    first, second = make_cert(issuer, "first"), make_cert(issuer, "second")
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    shutil.copy(first.cert, cert)
    shutil.copy(first.key, key)
    async with served(http_cert=cert, http_key=key) as address:

        def check():
            context = ssl.create_default_context(cafile=issuer.cert)
            with closing(HTTPSConnection(address, context=context, timeout=20)) as stream:
                stream.request("GET", "/v1/broadcasts")
                response = stream.getresponse()
                assert response.readline() == b": here\n"
                assert served_common_name(address, issuer.cert) == "first"
                shutil.copy(second.cert, cert)
                # The matching key has not been installed yet, so the old certificate stays in use.
                assert served_common_name(address, issuer.cert) == "first"
                assert "does not match" in caplog.text
                shutil.copy(second.key, key)
                assert served_common_name(address, issuer.cert) == "second"
                with Client(f"https://{address}", ca=issuer.cert) as client:
                    client.request("POST", "v1", "broadcast", body='{"topic": "renewed"}')
                assert response.readline() == b"\n"
                assert b"renewed" in response.readline()

        await trio.to_thread.run_sync(check)


async def test_client_certificate_is_required_when_client_ca_is_set(issuer, tmp_path):
    server, client = make_cert(issuer, "server"), make_cert(issuer, "client", host="DNS:client")
    other_ca = make_ca(tmp_path)
    settings = {"http_cert": server.cert, "http_key": server.key, "http_client_ca": issuer.cert}
    async with served(**settings) as address:

        def check():
            url = f"https://{address}"
            assert (
                agent_name(Client(url, ca=issuer.cert, cert=client.cert, key=client.key)) == "agent"
            )
            for pair in ({}, {"cert": other_ca.cert, "key": other_ca.key}):
                with pytest.raises(AgentUnreachableError, match=r"rejected this client.*--cert"):
                    agent_name(Client(url, ca=issuer.cert, **pair))
            done = curl("--cacert", issuer.cert, f"{url}/healthz")
            assert "certificate required" in done.stderr

        await trio.to_thread.run_sync(check)


async def test_expired_certificate_is_reported_by_client_and_agent(issuer, caplog):
    old = make_cert(issuer, "old", days=-1)
    async with served(http_cert=old.cert, http_key=old.key) as address:

        def check():
            with pytest.raises(AgentUnreachableError, match="certificate has expired"):
                agent_name(Client(f"https://{address}", ca=issuer.cert))

        await trio.to_thread.run_sync(check)
        # The agent only logs the expiry and keeps running, because other members depend on it.
        assert "expired on" in caplog.text


async def test_doctor_reports_rejected_certificate(issuer, monkeypatch, capsys):
    old = make_cert(issuer, "old", days=-1)
    monkeypatch.setattr(offline_checks, "local_agent_pids", lambda: iter([os.getpid()]))
    monkeypatch.setattr(Ports, "listen_addresses", lambda *_: [])
    async with served(http_cert=old.cert, http_key=old.key) as address:
        arguments = ("doctor", "--agent", f"https://{address}", "--ca", str(issuer.cert))
        assert await trio.to_thread.run_sync(run, *arguments) == 1
    assert capsys.readouterr().out == (
        f"agent: cannot reach https://{address} (cannot verify the agent's certificate:"
        " certificate has expired); try: renew the certificate in the agent's http_cert\n"
    )


def test_certificate_expiry_is_logged_once_before_and_once_after(issuer, monkeypatch, caplog):
    pair, now = make_cert(issuer, "soon", days=20), time.time()
    certificates = Certificates(pair.cert, pair.key, None)
    for days, expected in ((0, [0, 0]), (7, [1, 0]), (21, [1, 1])):
        monkeypatch.setattr(time, "time", lambda days=days: now + days * 86400)
        certificates.context()
        certificates.context()
        assert [caplog.text.count(text) for text in ("expires on", "expired on")] == expected


async def test_metrics_and_doctor_report_certificate_expiry(issuer):
    pair = make_cert(issuer, "soon", days=2)
    async with served(http_cert=pair.cert, http_key=pair.key) as address:

        def check():
            with Client(f"https://{address}", ca=issuer.cert) as client:
                text = b"".join(client.download("metrics")).decode()
                (left,) = re.findall(
                    r"^coterie_http_certificate_expiry_seconds (\S+)$", text, re.MULTILINE
                )
                assert 86400 < float(left) <= 2 * 86400
                findings = client.get("v1", "doctor")["findings"]
                (what,) = [each["what"] for each in findings if each["check"] == "certificate"]
                assert what.startswith("this agent's certificate expires on 20")

        await trio.to_thread.run_sync(check)


def test_invalid_certificate_or_key_error_names_the_setting(issuer, tmp_path):
    server = make_cert(issuer, "server")
    locked = tmp_path / "locked.key"
    openssl("pkey", "-in", server.key, "-aes128", "-passout", "pass:word", "-out", locked)
    absent = tmp_path / "absent"
    for cert, key, ca, expected in (
        (server.cert, issuer.key, None, "http_key: .*does not match"),
        (server.cert, None, None, "http_cert: .*must contain a certificate and its key"),
        (server.cert, server.cert, None, "http_key: .*must be a PEM certificate and its key"),
        (absent, None, None, "http_cert: cannot read .*No such file"),
        (server.cert, absent, None, "http_key: cannot read .*No such file"),
        (server.cert, tmp_path, None, "http_key: cannot read .*Is a directory"),
        (server.cert, server.key, server.key, "http_client_ca: .*must contain a certificate"),
        (server.cert, locked, None, "http_key: .*passphrase.*openssl pkey"),
    ):
        with pytest.raises(ConfigError, match=expected):
            Certificates(cert, key, ca)


def test_world_readable_key_logs_warning(issuer, caplog):
    pair = make_cert(issuer, "open")
    pair.key.chmod(0o644)
    Certificates(pair.cert, pair.key, None)
    assert "is world-readable" in caplog.text


def test_agent_with_unusable_certificate_does_not_start(issuer):
    server = make_cert(issuer, "server")
    line = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "127.0.0.1:0"]
    line += ["--http-cert", server.cert, "--http-key", issuer.key]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2
    assert done.stderr.startswith("coterie: http_key: ")
    assert done.stderr.count("\n") == 1


@networks
def test_remote_operator_needs_token_and_trusted_ca(issuer, tmp_path):
    """Follow the steps of the guide, using two network namespaces."""
    host = ADDRESSES[0]
    server = make_cert(issuer, "outside", host=f"IP:{host},IP:{ADDRESSES[1]}")
    secret, token = generate_token("read", name="ops")
    tokens, mine = tmp_path / "tokens", tmp_path / "ops.token"
    tokens.write_text(token.line())
    mine.write_text(secret)
    options = ["--http", "[::]:7848", "--http-tokens", tokens]
    options += ["--http-cert", server.cert, "--http-key", server.key]
    coterie = [sys.executable, "-P", "-m", "coterie", "--ca", issuer.cert]
    commands = [
        [*coterie, "--agent", f"{host}:7848", "--token-file", mine, "members"],
        [*coterie, "--agent", f"https://[{ADDRESSES[1]}]:7848", "--token-file", mine, "members"],
        [*coterie, "--agent", f"https://{host}:7848", "--token-file", mine, "leave"],
        [*coterie, "--agent", f"https://{host}:7848", "members"],
        ["curl", "-sS", "--max-time", "5", f"https://{host}:7848/v1/members"],
    ]
    texts = [[str(word) for word in arguments] for arguments in (options, *commands)]
    table, same, forbidden, unknown, untrusted = run_outside_agent_network(texts[0], texts[1:])
    assert "pod" in table
    assert "pod" in same
    assert "the token 'ops' has scope read, but admin is required" in forbidden
    assert "bearer token; try: pass --token-file FILE or set COTERIE_TOKEN" in unknown
    assert "certificate" in untrusted


@linux_only
@pytest.mark.parametrize("has_memfd", [True, False])
def test_client_reads_its_certificates_from_pipes(issuer, tmp_path, monkeypatch, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    client = make_cert(issuer, "client", host="DNS:client")
    files = {"ca": issuer.cert, "cert": client.cert, "key": client.key}
    pipes = {name: tmp_path / f"{name}.pipe" for name in files}
    for name, pipe in pipes.items():
        os.mkfifo(pipe)
        Thread(target=pipe.write_bytes, args=[files[name].read_bytes()], daemon=True).start()
    context = Client("https://127.0.0.1", **pipes)._pool._create()._context
    assert len(context.get_ca_certs()) == 1
