"""Tests for dashboard login with tokens, and for cross-origin protection."""

import json
import subprocess
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest
import trio

from coterie.agent.access.tokens import generate_token
from tests.agent.access.certificates import make_ca, make_cert
from tests.agent.dashboard.browser import needs_browser
from tests.agent.http.served import served


@pytest.fixture
def tokens(tmp_path):
    """Return a token file, followed by the secrets of its admin token and its read token."""
    created = [generate_token("admin", name="ops"), generate_token("read", "shop/", "screen")]
    file = tmp_path / "tokens"
    file.write_text("".join(f"{token.line()}\n" for _, token in created))
    return file, *(secret for secret, _ in created)


@pytest.fixture
def foreign_page():
    """Serve a web page from a different port, and yield its URL."""

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<title>elsewhere</title>")

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def fetch(address, method, target, **headers):
    """Send a request and return the status, the `Set-Cookie` header and the body."""
    connection = HTTPConnection(address, timeout=20)
    connection.request(method, target, headers={k.replace("_", "-"): v for k, v in headers.items()})
    response = connection.getresponse()
    body = response.read()
    connection.close()
    return response.status, response.headers["set-cookie"], body


async def test_login_cookie_is_accepted_only_from_same_origin(tokens):
    file, ops, _ = tokens
    async with served(http_tokens=file) as address:

        def check():
            port = address.rpartition(":")[2]
            assert fetch(address, "POST", "/v1/login")[0] == 401
            assert fetch(address, "POST", "/v1/login", Authorization="Bearer x")[0] == 401
            status, cookie, _ = fetch(address, "POST", "/v1/login", Authorization=f"Bearer {ops}")
            assert status == 200
            sent, *attributes = cookie.split("; ")
            assert sent == f"coterie-token-{port}={ops}"
            assert set(attributes) == {"HttpOnly", "SameSite=strict", "Max-Age=2592000"}
            secure = {"Authorization": f"Bearer {ops}", "Sec_Fetch_Site": "same-origin"}
            cookie = fetch(address, "POST", "/v1/login", Origin="https://db-1", **secure)[1]
            assert "Secure" in cookie

            get = partial(fetch, address, "GET", "/v1/members", Cookie=sent)
            assert get(Sec_Fetch_Site="same-origin")[0] == 200
            assert get(Referer=f"http://{address}/")[0] == 200
            assert get()[0] == get(Sec_Fetch_Site="none")[0] == 401
            assert get(Referer="http://127.0.0.1:3000/")[0] == 401
            for site in "same-site", "cross-site":
                assert get(Sec_Fetch_Site=site)[0] == 403
                assert get(Sec_Fetch_Site=site, Sec_Fetch_Mode="navigate")[0] == 401
            assert get(Origin="http://127.0.0.1:3000")[0] == 403

            login = "/v1/login"
            logout_cookie = fetch(
                address, "DELETE", login, Cookie=sent, Sec_Fetch_Site="same-origin"
            )[1]
            assert logout_cookie.startswith(f'coterie-token-{port}=""; ')
            assert "Max-Age=0" in logout_cookie

        await trio.to_thread.run_sync(check)


async def test_login_cookie_is_found_among_separate_http2_cookie_headers(tokens):
    file, ops, _ = tokens
    async with served(http_tokens=file) as address:
        port = address.rpartition(":")[2]
        command = ["curl", "-sS", "--noproxy", "*", "--max-time", "20", "--http2-prior-knowledge"]
        for sent in ("theme=dark", f"coterie-token-{port}={ops}", "Sec-Fetch-Site: same-origin"):
            command += ["-H", sent if ": " in sent else f"Cookie: {sent}"]
        run = partial(
            subprocess.run, [*command, f"http://{address}/v1/members"], capture_output=True
        )
        done = await trio.to_thread.run_sync(run)
        assert json.loads(done.stdout)["members"]


async def test_only_static_files_are_served_without_token(tokens):
    async with served(http_tokens=tokens[0]) as address:

        def check():
            assert (
                fetch(address, "GET", "/")[0]
                == fetch(address, "GET", "/dashboard/app.js")[0]
                == 200
            )
            for target in ("/dashboard/../v1/members", "/dashboard/%2e%2e/v1/members"):
                assert fetch(address, "GET", target)[0] == 404
            for target in ("//", "/dashboard", "/v1/dashboard/live", "/v1/dashboard/data"):
                assert fetch(address, "GET", target)[0] == 401
            assert fetch(address, "POST", "/")[0] == 405

        await trio.to_thread.run_sync(check)


@needs_browser
async def test_login_persists_until_logout_or_revocation(chromium, tokens):
    """Use a seemingly remote host, to which the browser sends no `Sec-Fetch-Site` over HTTP."""
    file, ops, screen = tokens
    async with served(http_tokens=file) as address:

        def check():
            url = f"http://elsewhere.test:{address.rpartition(':')[2]}"
            tab = chromium.open(url)
            for token, expected in (
                ("nonsense", "the agent does not know this token"),
                (screen, "limited to names starting with 'shop/'"),
                (ops, "agent is the only member"),
            ):
                tab.click("#token")
                tab.value("document.querySelector('#token').select()")
                tab.write(token)
                tab.press("Enter", 13)
                tab.wait_for_text(expected)
            assert tab.value("document.cookie") == ""
            second_tab = chromium.open(url)
            second_tab.wait_for_text("agent is the only member", "h1")
            second_tab.click("button", "Log out (ops)")
            second_tab.wait_for_text("This agent requires a token")
            second_tab.click("#token")
            second_tab.write(ops)
            second_tab.press("Enter", 13)
            second_tab.wait_for_text("agent is the only member", "h1")
            second_tab.wait_for_text("export COTERIE_TOKEN=…")
            file.unlink()
            second_tab.wait_for_text("This agent requires a token")
            tab.close()
            second_tab.close()

        await trio.to_thread.run_sync(check)


@needs_browser
async def test_dashboard_works_over_https(chromium, tokens, tmp_path):
    """With TLS the browser uses HTTP/2, so all requests and streams share one connection."""
    file, ops, _ = tokens
    cert = make_cert(make_ca(tmp_path), "server")
    async with served(http_tokens=file, http_cert=cert.cert, http_key=cert.key) as address:

        def check():
            tab = chromium.open("about:blank")
            tab.command("Security.setIgnoreCertificateErrors", ignore=True)
            tab.command("Page.navigate", url=f"https://{address}")
            tab.wait_for_text("This agent requires a token")
            protocol = "performance.getEntriesByType('navigation')[0].nextHopProtocol"
            assert tab.value(protocol) == "h2"
            tab.value("document.cookie = 'a=b'")
            tab.click("#token")
            tab.write(ops)
            tab.press("Enter", 13)
            tab.wait_for_text("agent is the only member", "h1")
            tab.command("Page.reload")
            tab.wait_for_text("agent is the only member", "h1")
            tab.close()

        await trio.to_thread.run_sync(check)


@needs_browser
async def test_foreign_page_cannot_read_or_write(chromium, tokens, foreign_page):
    """Try both an agent without tokens and an agent for which the browser has a login cookie."""
    attack = """(async (agent) => {
        const body = '{"increment": 1}', url = `${agent}/v1/counters/n`;
        const read = await fetch(`${agent}/v1/status`, {credentials: "include"}).catch(() => "no");
        const ways = [{}, {mode: "no-cors", credentials: "include"}, {headers: {"X-Own": "1"}}];
        for (const way of ways) await fetch(url, {method: "POST", body, ...way}).catch(() => 0);
        const frame = document.createElement("iframe");
        const loaded = new Promise((done) => frame.onload = done);
        frame.src = agent;
        document.body.append(frame);
        await loaded;
        return read === "no" && frame.contentDocument === null;
    })"""
    for settings in ({}, {"http_tokens": tokens[0]}):
        async with served(**settings) as address:

            def check(address=address, settings=settings):
                tab, dashboard = chromium.open(foreign_page), chromium.open(f"http://{address}")
                if settings:
                    dashboard.click("#token")
                    dashboard.write(tokens[1])
                    dashboard.press("Enter", 13)
                dashboard.wait_for_text("agent is the only member", "h1")
                tab.wait_for_text("", "title")
                assert tab.value(f"{attack}('http://{address}')")
                value = "fetch('v1/counters/n').then((answer) => answer.text())"
                assert dashboard.value(value) == '{"value":0}'
                tab.close()
                dashboard.close()

            await trio.to_thread.run_sync(check)
