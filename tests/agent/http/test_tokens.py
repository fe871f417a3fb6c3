"""Tests for bearer token authentication, scopes and prefixes, using a real agent and clients."""

import json
import subprocess
import sys
from functools import partial
from http.client import HTTPConnection, IncompleteRead

import pytest
import trio

from coterie.agent.access.tokens import generate_token
from coterie.agent.client import AgentProblemError, Client
from coterie.agent.http.requests import streams
from coterie.agent.server import application
from tests.agent.http.served import served


@pytest.fixture
def tokens(tmp_path):
    """Return a token file with every kind of token, and the token secrets by name."""
    issued = {
        "reader": generate_token("read", name="reader"),
        "writer": generate_token("write", name="writer"),
        "admin": generate_token("admin", name="admin"),
        "till": generate_token("write", "shop/", "till"),
        "screen": generate_token("read", "shop/", "screen"),
    }
    file = tmp_path / "tokens"
    file.write_text("".join(f"{token.line()}\n" for _, token in issued.values()))
    return file, {name: secret for name, (secret, _) in issued.items()}


def token_request(address, token, method, target, body=None, **headers):
    """Send a request, and return the status, ``WWW-Authenticate`` header and parsed body."""
    connection = HTTPConnection(address, timeout=20)
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    connection.request(method, target, body, headers)
    response = connection.getresponse()
    text = response.read()
    connection.close()
    return response.status, response.headers["www-authenticate"], json.loads(text)


async def test_missing_or_invalid_token_returns_401(tokens, caplog):
    file, secrets = tokens
    async with served(http_tokens=file) as address:

        def check():
            for target in ("/v1/status", "/healthz", "/v1/nothing", "/v1/maps/m/x"):
                status, challenge, problem = token_request(address, None, "GET", target)
                assert (status, challenge) == (401, 'Bearer realm="coterie"')
                assert problem["status"] == 401
                assert "bearer token" in problem["detail"]
            for wrong in (
                "",
                "x",
                generate_token("admin")[0],
                secrets["admin"][:-1],
                secrets["admin"] + "x",
            ):
                status, challenge, problem = token_request(address, wrong, "GET", "/v1/status")
                assert (status, challenge) == (401, 'Bearer realm="coterie", error="invalid_token"')
                assert not wrong or wrong not in problem["detail"].split()
            status, *_ = token_request(address, None, "POST", "/v1/restore", b"x" * 9_000_000)
            assert status == 401
            basic = {"Authorization": "Basic YTpi"}
            assert token_request(address, None, "GET", "/v1/status", **basic)[0] == 401
            assert token_request(address, secrets["reader"], "GET", "/v1/status")[0] == 200

        await trio.to_thread.run_sync(check)
    assert not [secret for secret in secrets.values() if secret in caplog.text]


async def test_scope_allows_own_and_lower_scopes_only(tokens):
    file, secrets = tokens
    requests = [
        ("read", "GET", "/v1/members", None),
        ("read", "GET", "/v1/maps/m", None),
        ("write", "PUT", "/v1/maps/m/x", "1"),
        ("write", "DELETE", "/v1/names/m", None),
        ("write", "POST", "/v1/broadcast", '{"topic": "t"}'),
        ("admin", "PUT", "/v1/tags", "{}"),
        ("admin", "POST", "/v1/members/join", '{"addresses": []}'),
        ("admin", "POST", "/v1/erase", '{"name": "m"}'),
        ("admin", "POST", "/v1/verify", None),
    ]
    ranks = ["read", "write", "admin"]
    async with served(http_tokens=file) as address:

        def check():
            for name, scope in (("reader", "read"), ("writer", "write"), ("admin", "admin")):
                for wanted, method, target, body in requests:
                    status, challenge, problem = token_request(
                        address, secrets[name], method, target, body
                    )
                    if ranks.index(scope) >= ranks.index(wanted):
                        assert status == 200, (name, target, problem)
                    else:
                        assert status == 403, (name, target)
                        assert challenge.endswith(f'error="insufficient_scope", scope="{wanted}"')
                        assert name in problem["detail"]

        await trio.to_thread.run_sync(check)


async def test_prefix_token_is_confined_to_its_prefix(tokens):
    file, secrets = tokens
    inside = [
        ("GET", "/healthz", None),
        ("GET", "/readyz", None),
        ("PUT", "/v1/maps/shop%2Fprices/tea", "3"),
        ("PUT", "/v1/maps?name=shop/prices&key=..", "3"),
        ("GET", "/v1/maps/shop%2Fprices", None),
        ("POST", "/v1/counters/shop%2Fsold", '{"increment": 1}'),
        ("GET", "/v1/names?prefix=shop/", None),
        ("GET", "/v1/names?prefix=shop/pr", None),
        ("GET", "/v1/sharded?prefix=shop/", None),
        ("POST", "/v1/broadcast", '{"topic": "shop/closed"}'),
        ("POST", "/v1/query", '{"topic": "shop/stock", "timeout": 0.1}'),
        ("GET", "/v1/presence/shop%2Ftills", None),
        ("POST", "/v1/limits/shop%2Forders/x?rate=5&per=60s", None),
        ("DELETE", "/v1/names/shop%2Fsold", None),
    ]
    outside = [
        ("PUT", "/v1/maps/bank/tea", "3"),
        ("GET", "/v1/maps/bank", None),
        ("GET", "/v1/maps/shop", None),
        ("GET", "/v1/maps/shop%2Fprices?name=bank", None),
        ("GET", "/v1/names", None),
        ("GET", "/v1/names?prefix=", None),
        ("GET", "/v1/sharded", None),
        ("GET", "/v1/sharded?prefix=bank", None),
        ("GET", "/v1/names?prefix=shop/&prefix=", None),
        ("GET", "/v1/broadcasts", None),
        ("GET", "/v1/broadcasts?topic=bank", None),
        ("GET", "/v1/monitor", None),
        ("GET", "/v1/events", None),
        ("GET", "/v1/digest", None),
        ("GET", "/v1/status", None),
        ("GET", "/v1/members", None),
        ("GET", "/v1/tags", None),
        ("GET", "/v1/backup", None),
        ("POST", "/v1/broadcast", '{"topic": "deploy"}'),
        ("POST", "/v1/broadcast", '{"topic": "shop/", "topic": "deploy"}'),
        ("POST", "/v1/broadcast", '["shop/"]'),
        ("POST", "/v1/query", '{"topic": "load"}'),
        ("POST", "/v1/erase", '{"name": "shop/prices"}'),
        ("POST", "/v1/leave", None),
    ]
    async with served(http_tokens=file) as address:

        def check():
            for method, target, body in inside:
                status, _, problem = token_request(address, secrets["till"], method, target, body)
                assert status == 200, (target, problem)
            for method, target, body in outside:
                assert token_request(address, secrets["till"], method, target, body)[0] == 403, (
                    target
                )
            assert (
                token_request(address, secrets["screen"], "GET", "/v1/maps/shop%2Fprices")[0] == 200
            )
            assert (
                token_request(address, secrets["screen"], "PUT", "/v1/maps/shop%2Fprices/x", "1")[0]
                == 403
            )

        await trio.to_thread.run_sync(check)


async def test_stream_is_aborted_when_token_is_revoked(tokens, monkeypatch):
    monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.05)
    file, secrets = tokens
    async with served(http_tokens=file) as address:

        def check():
            connection = HTTPConnection(address, timeout=20)
            for name in ("reader", "admin"):
                headers = {"Authorization": f"Bearer {secrets[name]}"}
                connection.request("GET", "/v1/events", headers=headers)
                response = connection.getresponse()
                assert response.readline() == b": here\n"
                kept = [line for line in file.read_text().splitlines() if name not in line]
                file.write_text("\n".join(kept))
                with pytest.raises(IncompleteRead):
                    response.read()
                connection.close()
                assert token_request(address, secrets[name], "GET", "/v1/events")[0] == 401
            assert token_request(address, secrets["writer"], "GET", "/v1/members")[0] == 200

        await trio.to_thread.run_sync(check)


async def test_client_reports_token_revoked_during_stream(tokens, monkeypatch):
    monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.05)
    file, secrets = tokens
    async with served(http_tokens=file) as address:

        def check():
            with Client(f"http://{address}", token=secrets["admin"]) as client:
                items = client.stream("v1", "watch", name="x")
                next(items)
                kept = [line for line in file.read_text().splitlines() if "admin" not in line]
                file.write_text("\n".join(kept))
                with pytest.raises(AgentProblemError, match="the token is no longer valid"):
                    list(items)

        await trio.to_thread.run_sync(check)


async def test_cluster_and_agent_changes_require_admin_scope(tokens, monkeypatch):
    found = []
    routing = application.Router
    monkeypatch.setattr(
        application, "Router", lambda routes: routing(found.extend(routes) or found)
    )
    async with served(http_tokens=tokens[0]) as address:
        await trio.to_thread.run_sync(partial(token_request, address, None, "GET", "/healthz"))
    assert len(found) > 40
    admin = {
        f"{method} {route.path_format}"
        for route in found
        for method in route.methods - {"HEAD"}
        if route.required_scope.scope == "admin"
    }
    assert admin >= {
        "DELETE /v1/tags/{key}",
        "GET /v1/backup",
        "POST /v1/erase",
        "POST /v1/leave",
        "POST /v1/members/join",
        "POST /v1/members/{name}/force-leave",
        "POST /v1/restore",
        "POST /v1/verify",
        "PUT /v1/faults",
        "PUT /v1/tags",
    }


async def test_client_and_cli_send_token(tokens, tmp_path):
    file, secrets = tokens
    secret = tmp_path / "token"
    secret.write_text(secrets["admin"] + "\n")

    def command(*arguments, **environment):
        line = [sys.executable, "-P", "-m", "coterie", *map(str, arguments)]
        return subprocess.run(line, capture_output=True, text=True, check=False, env=environment)

    async with served(http_tokens=file) as address:

        def check():
            url = f"http://{address}"
            with Client(url, token=secrets["till"]) as client:
                client.request("PUT", "v1", "maps", "shop/prices", "tea", body="3")
                with pytest.raises(AgentProblemError, match="names starting with 'shop/'"):
                    client.get("v1", "maps", "bank")
            with Client(url) as client, pytest.raises(AgentProblemError, match="bearer token"):
                client.get("v1", "status")
            done = command("--agent", address, "--token-file", secret, "map", "get", "shop/prices")
            assert "tea" in done.stdout
            backup = tmp_path / "backup"
            assert (
                command(
                    "backup", backup, COTERIE_AGENT=address, COTERIE_TOKEN=secrets["admin"]
                ).returncode
                == 0
            )
            done = command(
                "restore", backup, COTERIE_AGENT=address, COTERIE_TOKEN=secrets["reader"]
            )
            assert (done.returncode, "has scope read" in done.stderr) == (4, True)
            done = command("members", "--agent", address, "--token-file", file)
            assert done.returncode == 2
            assert "must contain exactly one token" in done.stderr
            done = command("members", "--agent", address, COTERIE_TOKEN="two words")
            assert "two words" not in done.stderr
            assert done.returncode == 2

        await trio.to_thread.run_sync(check)


def test_non_loopback_listener_requires_tokens():
    line = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "0.0.0.0:0"]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "coterie token new >> tokens" in done.stderr
