"""HTTPS: with a certificate that is renewed under open connections, and with those of clients."""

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

import pytest
import trio

from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import new
from coterie.agent.client import AgentUnreachableError, Client
from coterie.cli.diagnosis import offline_checks as silence
from coterie.cli.diagnosis.offline_checks import Ports
from coterie.node import ConfigError
from tests.agent.certificates import authority, openssl, signed
from tests.agent.http.elsewhere import ADDRESSES, from_outside
from tests.agent.http.served import served
from tests.cli.running import run
from tests.node.test_udp import networks


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """An authority, and a folder for what it signs."""
    return authority(tmp_path_factory.mktemp("certificates"))


def name_of(client):
    with client:
        return client.get("v1", "status")["name"]


def curl(*words):
    line = ["curl", "-sS", "--noproxy", "*", "--max-time", "20", *map(str, words)]
    return subprocess.run(line, capture_output=True, text=True, check=False)


async def test_an_agent_with_a_certificate_speaks_https_alone(made):
    server = signed(made, "server")
    async with served(http_cert=server.cert, http_key=server.key) as place:

        def check():
            assert name_of(Client(f"https://{place}", ca=made.cert)) == "agent"
            done = curl("--cacert", made.cert, f"https://{place}/v1/status")
            assert json.loads(done.stdout)["http"] == f"https://{place}"
            with pytest.raises(AgentUnreachableError, match=r"certificate is refused.*--ca FILE"):
                name_of(Client(f"https://{place}"))
            with pytest.raises(AgentUnreachableError, match=r"speaks HTTPS\); try: https://"):
                name_of(Client(f"http://{place}"))
            done = curl("--data-binary", "x" * 100_000, f"http://{place}/v1/leave")
            assert json.loads(done.stdout)["status"] == 400
            assert "https://" in json.loads(done.stdout)["detail"]
            line = [sys.executable, "-P", "-m", "coterie", "--agent", place, "--ca", made.cert]
            done = subprocess.run([*line, "members"], capture_output=True, text=True, check=True)
            assert "agent" in done.stdout

        await trio.to_thread.run_sync(check)


@pytest.mark.parametrize(
    ("offered", "taken"),
    [
        (["h2", "http/1.1"], "h2"),
        (["http/1.1", "h2"], "h2"),
        (["http/1.1"], "http/1.1"),
        ([], None),
    ],
)
async def test_a_client_that_has_http2_gets_it(made, offered, taken):
    """Proxies in Go offer both, and send gRPC over what they get."""
    server = signed(made, "server")
    async with served(http_cert=server.cert, http_key=server.key) as place:
        host, port = place.split(":")
        context = ssl.create_default_context(cafile=made.cert)
        if offered:
            context.set_alpn_protocols(offered)

        def check():
            with (
                socket.create_connection((host, int(port)), 10) as plain,
                context.wrap_socket(plain, server_hostname=host) as connection,
            ):
                return connection.selected_alpn_protocol()

        assert await trio.to_thread.run_sync(check) == taken


def shown(place, ca):
    """The name in the certificate that a new connection gets."""
    host, port = place.split(":")
    context = ssl.create_default_context(cafile=ca)
    with (
        socket.create_connection((host, int(port)), 10) as plain,
        context.wrap_socket(plain, server_hostname=host) as connection,
    ):
        (((_, name),),) = connection.getpeercert()["subject"]
        return name


async def test_a_renewed_certificate_is_for_new_connections_and_open_ones_go_on(
    made, tmp_path, caplog
):
    first, second = signed(made, "first"), signed(made, "second")
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    shutil.copy(first.cert, cert)
    shutil.copy(first.key, key)
    async with served(http_cert=cert, http_key=key) as place:

        def check():
            context = ssl.create_default_context(cafile=made.cert)
            with closing(HTTPSConnection(place, context=context, timeout=20)) as stream:
                stream.request("GET", "/v1/broadcasts")
                response = stream.getresponse()
                assert response.readline() == b": here\n"
                assert shown(place, made.cert) == "first"
                shutil.copy(second.cert, cert)
                assert shown(place, made.cert) == "first"  # the key of the second is not there yet
                assert "does not fit" in caplog.text
                shutil.copy(second.key, key)
                assert shown(place, made.cert) == "second"
                with Client(f"https://{place}", ca=made.cert) as client:
                    client.request("POST", "v1", "broadcast", body='{"topic": "renewed"}')
                assert response.readline() == b"\n"
                assert b"renewed" in response.readline()

        await trio.to_thread.run_sync(check)


async def test_clients_need_a_certificate_where_an_authority_for_them_is_set(made, tmp_path):
    server, client = signed(made, "server"), signed(made, "client", host="DNS:client")
    stranger = authority(tmp_path)
    settings = {"http_cert": server.cert, "http_key": server.key, "http_client_ca": made.cert}
    async with served(**settings) as place:

        def check():
            url = f"https://{place}"
            assert name_of(Client(url, ca=made.cert, cert=client.cert, key=client.key)) == "agent"
            for pair in ({}, {"cert": stranger.cert, "key": stranger.key}):
                with pytest.raises(AgentUnreachableError, match=r"refuses this client.*--cert"):
                    name_of(Client(url, ca=made.cert, **pair))
            done = curl("--cacert", made.cert, f"{url}/healthz")
            assert "certificate required" in done.stderr

        await trio.to_thread.run_sync(check)


async def test_an_expired_certificate_is_named_on_both_sides(made, caplog):
    old = signed(made, "old", days=-1)
    async with served(http_cert=old.cert, http_key=old.key) as place:

        def check():
            with pytest.raises(AgentUnreachableError, match="certificate has expired"):
                name_of(Client(f"https://{place}", ca=made.cert))

        await trio.to_thread.run_sync(check)
        assert "has expired on" in caplog.text  # and the member runs: others need it


async def test_the_doctor_names_a_certificate_that_is_refused(made, monkeypatch, capsys):
    old = signed(made, "old", days=-1)
    monkeypatch.setattr(silence, "agents", lambda: iter([os.getpid()]))
    monkeypatch.setattr(Ports, "called", lambda *_: [])
    async with served(http_cert=old.cert, http_key=old.key) as place:
        words = ("doctor", "--agent", f"https://{place}", "--ca", str(made.cert))
        assert await trio.to_thread.run_sync(run, *words) == 1
    assert capsys.readouterr().out == (
        f"agent: cannot reach https://{place} (its certificate is refused: certificate has"
        " expired); try: a new certificate in the file of its http_cert\n"
    )


def test_a_certificate_that_expires_is_named_once_before_and_once_after(made, monkeypatch, caplog):
    pair, now = signed(made, "soon", days=20), time.time()
    certificates = Certificates(pair.cert, pair.key, None)
    for days, said in ((0, [0, 0]), (7, [1, 0]), (21, [1, 1])):
        monkeypatch.setattr(time, "time", lambda days=days: now + days * 86400)
        certificates.context()
        certificates.context()
        assert [caplog.text.count(text) for text in ("expires on", "has expired on")] == said


async def test_the_metrics_and_the_doctor_tell_when_a_certificate_expires(made):
    pair = signed(made, "soon", days=2)
    async with served(http_cert=pair.cert, http_key=pair.key) as place:

        def check():
            with Client(f"https://{place}", ca=made.cert) as client:
                text = b"".join(client.download("metrics")).decode()
                (left,) = re.findall(
                    r"^coterie_http_certificate_expiry_seconds (\S+)$", text, re.MULTILINE
                )
                assert 86400 < float(left) <= 2 * 86400
                findings = client.get("v1", "doctor")["findings"]
                (what,) = [each["what"] for each in findings if each["check"] == "certificate"]
                assert what.startswith("that of this agent expires on 20")

        await trio.to_thread.run_sync(check)


def test_files_that_are_no_certificate_with_its_key_are_named(made, tmp_path):
    server = signed(made, "server")
    locked = tmp_path / "locked.key"
    openssl("pkey", "-in", server.key, "-aes128", "-passout", "pass:word", "-out", locked)
    absent = tmp_path / "absent"
    for cert, key, ca, said in (
        (server.cert, made.key, None, "http_key: .*does not fit"),
        (server.cert, None, None, "http_cert: .*no certificate with its key"),
        (server.cert, server.cert, None, "http_key: .*are no certificate and its key"),
        (absent, None, None, "http_cert: cannot read .*No such file"),
        (server.cert, absent, None, "http_key: cannot read .*No such file"),
        (server.cert, tmp_path, None, "http_key: cannot read .*Is a directory"),
        (server.cert, server.key, server.key, "http_client_ca: .*no certificate"),
        (server.cert, locked, None, "http_key: .*passphrase.*openssl pkey"),
    ):
        with pytest.raises(ConfigError, match=said):
            Certificates(cert, key, ca)


def test_a_key_that_every_user_can_read_is_named(made, caplog):
    pair = signed(made, "open")
    pair.key.chmod(0o644)
    Certificates(pair.cert, pair.key, None)
    assert "can be read by every user" in caplog.text


def test_an_agent_whose_certificate_cannot_be_used_does_not_start(made):
    server = signed(made, "server")
    line = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "127.0.0.1:0"]
    line += ["--http-cert", server.cert, "--http-key", made.key]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2
    assert done.stderr.startswith("coterie: http_key: ")
    assert done.stderr.count("\n") == 1


@networks
def test_an_operator_on_another_machine_needs_a_token_and_trusts_the_authority(made, tmp_path):
    """The steps of the guide, between two networks."""
    host = ADDRESSES[0]
    server = signed(made, "outside", host=f"IP:{host},IP:{ADDRESSES[1]}")
    secret, token = new("read", name="ops")
    tokens, mine = tmp_path / "tokens", tmp_path / "ops.token"
    tokens.write_text(token.line())
    mine.write_text(secret)
    options = ["--http", "[::]:7848", "--http-tokens", tokens]
    options += ["--http-cert", server.cert, "--http-key", server.key]
    coterie = [sys.executable, "-P", "-m", "coterie", "--ca", made.cert]
    commands = [
        [*coterie, "--agent", f"{host}:7848", "--token-file", mine, "members"],
        [*coterie, "--agent", f"https://[{ADDRESSES[1]}]:7848", "--token-file", mine, "members"],
        [*coterie, "--agent", f"https://{host}:7848", "--token-file", mine, "leave"],
        [*coterie, "--agent", f"https://{host}:7848", "members"],
        ["curl", "-sS", "--max-time", "5", f"https://{host}:7848/v1/members"],
    ]
    texts = [[str(word) for word in words] for words in (options, *commands)]
    table, same, forbidden, unknown, untrusted = from_outside(texts[0], texts[1:])
    assert "pod" in table
    assert "pod" in same
    assert "the token 'ops' is for read, and this needs admin" in forbidden
    assert "bearer token; try: --token-file FILE, or COTERIE_TOKEN" in unknown
    assert "certificate" in untrusted
