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
from tests.agent.dashboard.browser import field_value, needs_browser
from tests.agent.http.served import served
from tests.waiting import until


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


async def test_token_is_refused_from_other_sites(tokens):
    file, ops, _ = tokens
    async with served(http_tokens=file) as address:

        def check():
            get = partial(fetch, address, "GET", "/v1/members", Authorization=f"Bearer {ops}")
            assert get(Sec_Fetch_Site="same-origin")[0] == 200
            for site in "same-site", "cross-site":
                assert get(Sec_Fetch_Site=site)[0] == 403
            assert get(Origin="http://127.0.0.1:3000")[0] == 403

        await trio.to_thread.run_sync(check)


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


async def test_login_persists_until_logout_or_revocation(any_browser, tokens):
    """Use a seemingly remote host, to which the browser sends no `Sec-Fetch-Site` over HTTP."""
    file, ops, screen = tokens
    async with served(http_tokens=file) as address:

        def check():
            url = f"http://elsewhere.test:{address.rpartition(':')[2]}"
            tab = any_browser.open(url)
            for token, expected in (
                ("nonsense", "the agent does not know this token"),
                (screen, "limited to names starting with 'shop/'"),
                (f"\u201c{ops}\u200b\u201d", "agent is the only member"),
            ):
                tab.click("#token")
                tab.value("document.querySelector('#token').select()")
                tab.write(token)
                tab.press("Enter", 13)
                tab.wait_for_text(expected)
            assert tab.value("document.cookie") == ""
            second_tab = any_browser.open(url)
            second_tab.wait_for_text("agent is the only member", "h1")
            second_tab.click("button", "Log out (ops)")
            second_tab.wait_for_text("This agent requires a token")
            tab.wait_for_text("This agent requires a token")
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


async def test_expired_login_brings_the_form_and_keeps_the_typed_text(any_browser, tokens):
    file, ops, _ = tokens
    async with served(http_tokens=file) as address:

        def log_in(tab):
            tab.click("#token")
            tab.write(ops)
            tab.press("Enter", 13)

        def check():
            tab = any_browser.open(f"http://{address}/#name=n&type=register")
            log_in(tab)
            tab.click(".value-pane textarea")
            tab.write("typed")
            tab.value("localStorage.clear()")
            tab.wait_for_text("Your login has ended", ".login")
            log_in(tab)
            tab.click(".value-pane textarea")
            assert field_value(tab, ".value-pane textarea") == "typed"
            tab.close()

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
            tab.reload()
            tab.wait_for_text("agent is the only member", "h1")
            tab.close()

        await trio.to_thread.run_sync(check)


NGINX_SETTINGS = """
daemon off; master_process off; pid pid; error_log stderr; events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
    scgi_temp_path .;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate {cert.cert}; ssl_certificate_key {cert.key};
        location /coterie/ {{ proxy_pass http://{agent}/; proxy_http_version 1.1; }}
    }}
}}
"""


@pytest.mark.needs("nginx")
async def test_login_over_tls_behind_a_proxy(any_browser, tokens, tmp_path, port):
    file, ops, _ = tokens
    cert = make_cert(make_ca(tmp_path), "server")

    def check(proxy):
        until((tmp_path / "pid").exists)
        tab = any_browser.open(f"https://127.0.0.1:{port}/coterie/#name=n&type=counter")
        tab.click("#token")
        tab.write(ops)
        tab.press("Enter", 13)
        tab.click(".value-pane button", "Add")
        tab.wait_for_text("1", ".value-pane output")
        # The logout needs no agent.
        proxy.terminate()
        tab.wait_for_text("not responding", ".offline")
        tab.click("button", "Log out")
        tab.wait_for_text("This agent requires a token")
        assert tab.value("localStorage.length") == 0
        tab.close()

    def check_behind_proxy(agent):
        (tmp_path / "conf").write_text(NGINX_SETTINGS.format(port=port, cert=cert, agent=agent))
        with subprocess.Popen(["nginx", "-p", tmp_path, "-c", "conf", "-e", "stderr"]) as proxy:
            try:
                check(proxy)
            finally:
                proxy.kill()

    async with served(http_tokens=file) as address:
        await trio.to_thread.run_sync(check_behind_proxy, address)


@needs_browser
async def test_foreign_page_cannot_read_or_write(chromium, tokens, foreign_page):
    """Try both an agent without tokens and an agent for which the browser has a login."""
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
                options = json.dumps({"headers": {"Authorization": f"Bearer {tokens[1]}"}})
                value = f"fetch('v1/counters/n', {options}).then((answer) => answer.text())"
                assert dashboard.value(value) == '{"value":0}'
                tab.close()
                dashboard.close()

            await trio.to_thread.run_sync(check)
