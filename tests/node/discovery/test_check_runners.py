"""Single runs of health checks against local test servers."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from urllib.parse import urlsplit

import grpc
import pytest
import trio
import trio.testing

from coterie.node.configuration.service_definitions import check
from coterie.node.discovery import host_names
from coterie.node.discovery.check_runners import MAX_RESPONSE_BYTES, _request_headers, run_check
from tests.agent.access.certificates import make_ca, make_cert
from tests.ports import reserve_port


class EchoHandler(BaseHTTPRequestHandler):
    """Responds with the status code in the request path, and echoes the request in the body."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        text = f"{self.command} {self.headers['x-key']} {body} ".encode() + b"x" * 10_000
        number = int(self.path.strip("/").split("/")[0])
        self.send_response(number)
        if 300 < number < 400:
            self.send_header("Location", "/200" if self.path.count("/") == 1 else self.path)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_PUT = do_POST  # noqa: N815

    def handle(self):
        try:
            super().handle()
        except ConnectionError:
            """The check closes the connection once it has read enough."""

    def log_message(self, *_):
        """Suppress the request log."""


@pytest.fixture(scope="module")
def http():
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoHandler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("path", "more", "status", "expected"),
    [
        ("/204", {}, "passing", "204"),
        ("/429", {}, "warning", "429 Too Many Requests"),
        ("/503?a=b#c", {}, "critical", "503"),
        ("/302", {}, "passing", "200"),
        ("/302", {"disable_redirects": True}, "critical", "302"),
        ("/302/for/ever", {}, "critical", "302"),
        (
            "/200",
            {"method": "post", "body": "hi", "header": {"X-Key": ["k"]}},
            "passing",
            "POST k hi",
        ),
    ],
)
async def test_http_check_result_follows_the_status_code(http, path, more, status, expected):
    found, output = await run_check(check({"http": http + path, **more}, "x"))
    assert found == status
    assert expected in output
    assert len(output) < 2 * MAX_RESPONSE_BYTES


async def run_against_raw_server(response, options):
    """Run a check against a raw TCP server, and return the result and the request that it received.

    The server sends `response` and keeps the connection open. If `response` is empty, it closes the
    connection instead.
    """
    requests = []

    async def serve(stream):
        requests.append((await stream.receive_some()).decode("latin-1"))
        if response:
            await stream.send_all(response)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        port = listener.socket.getsockname()[1]
        options = options | {"http": options["http"].replace("PORT", str(port))}
        found = await run_check(check(options, "x"))
        nursery.cancel_scope.cancel()
    return found, "".join(requests)


async def test_http_check_passes_despite_a_stalled_body():
    options = {"http": "http://127.0.0.1:PORT/", "timeout": "500ms"}
    for response in (
        b"HTTP/1.1 200 OK\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc",
    ):
        found, _ = await run_against_raw_server(response, options)
        assert found == ("passing", "200 OK: abc")


async def test_closed_connection_and_tls_failure_have_distinct_outputs():
    found, why = (await run_against_raw_server(b"", {"http": "http://127.0.0.1:PORT/"}))[0]
    assert (found, "closed without a response" in why) == ("critical", True), why
    found, why = (
        await run_against_raw_server(
            b"HTTP/1.1 400 No\r\n\r\n", {"http": "https://127.0.0.1:PORT/"}
        )
    )[0]
    assert (found, "TLS handshake failed" in why) == ("critical", True), why


async def test_http_check_encodes_the_url_and_sends_custom_headers():
    options = {"http": "http://127.0.0.1:PORT/\xfc b?a=1%20&b=c d", "header": {"X-Key": ["1", "2"]}}
    options["header"] |= {"Host": "app.example.org", "Content-Length": "7"}
    found, requests = await run_against_raw_server(b"HTTP/1.1 204 No Content\r\n\r\n", options)
    assert found[0] == "passing"
    first, *lines = requests.split("\r\n")
    assert first == "GET /%C3%BC%20b?a=1%20&b=c%20d HTTP/1.1"
    assert [line for line in lines if line.startswith("x-key")] == ["x-key: 1", "x-key: 2"]
    assert "host: app.example.org" in lines
    assert "content-length" not in requests


async def test_tls_check_verifies_the_certificate(tmp_path):
    certificate = make_cert(make_ca(tmp_path), "server")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://127.0.0.1:{server.server_port}/200"
        status, why = await run_check(check({"http": url}, "x"))
        assert (status, "certificate" in why) == ("critical", True)
        assert (await run_check(check({"http": url, "tls_skip_verify": True}, "x")))[0] == "passing"
        server.shutdown()


async def test_grpc_check_queries_the_named_service():
    states = {b"": b"\x08\x01", b"\x0a\x06orders": b"\x08\x02"}

    def response(request, context):
        if request not in states:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such service")
        return states[request]

    server = grpc.server(ThreadPoolExecutor(2))
    handler = grpc.unary_unary_rpc_method_handler(response)
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": handler})]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        for service, status, expected in (
            ("", "passing", "SERVING"),
            ("/orders", "critical", "NOT_SERVING"),
            ("/carts", "critical", "no such service"),
        ):
            found, why = await run_check(check({"grpc": f"127.0.0.1:{port}{service}"}, "x"))
            assert (found, expected in why) == (status, True), why
    finally:
        server.stop(None)


async def test_check_of_an_unresponsive_target_times_out():
    port = reserve_port()
    with socket.create_server(("127.0.0.1", port), backlog=5):
        with trio.fail_after(20):
            for options in (
                {"http": f"http://127.0.0.1:{port}"},
                {"grpc": f"127.0.0.1:{port}"},
                {"tcp": f"127.0.0.1:{port}", "tcp_use_tls": True},
                {"command": "sleep 60"},
            ):
                status, why = await run_check(check({**options, "timeout": "50ms"}, "x"))
                assert (status, "0.05 s" in why) == ("critical", True), why
    assert await run_check(check({"tcp": f"127.0.0.1:{port}"}, "x")) == (
        "critical",
        f"127.0.0.1:{port}: Connection refused",
    )


@pytest.mark.parametrize(
    ("command", "status", "expected"),
    [
        ("echo fine", "passing", "fine"),
        (["sh", "-c", "echo slow; exit 1"], "warning", "slow"),
        ("sh -c 'exit 2'", "critical", "ended with status 2"),
        ("/no/such/program", "critical", "cannot be started"),
        ("sh -c 'yes | head -c 100000'", "passing", "y"),
    ],
)
async def test_command_check_result_follows_the_exit_status(command, status, expected):
    found, output = await run_check(check({"command": command}, "x"))
    assert found == status
    assert expected in output
    assert len(output) <= MAX_RESPONSE_BYTES


@pytest.fixture
def stalled_dns(monkeypatch, tmp_path):
    """Simulate a DNS server that stalls until it is released, and a hosts file with a single host.

    Yields the list of names that were looked up, and the event that releases the server.
    """
    hosts, requests, release, real_getaddrinfo = tmp_path / "hosts", [], Event(), socket.getaddrinfo
    hosts.write_text("127.0.0.1 localhost\n127.0.0.1  Shop.internal shop  # ours\n")
    monkeypatch.setattr(host_names, "HOSTS_FILE", hosts)

    def getaddrinfo(host, *given, **kwargs):
        if host == "127.0.0.1":
            return real_getaddrinfo(host, *given, **kwargs)
        requests.append(host)
        release.wait(30)
        if host == "gone.test":
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", ("127.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield requests, release
    release.set()


async def test_check_of_a_local_name_does_not_wait_for_dns(http, stalled_dns):
    requests, _ = stalled_dns
    port = http.rpartition(":")[2]
    slots = trio.CapacityLimiter(1)
    async with trio.open_nursery() as nursery:
        for number in range(100):
            url = f"http://other-{number}.test:{port}/"
            nursery.start_soon(run_check, check({"http": url}, "x"), slots)
        await trio.testing.wait_all_tasks_blocked()
        for host in ("localhost", "SHOP.internal", "shop", "127.0.0.1"):
            with trio.fail_after(10):
                found = await run_check(check({"http": f"http://{host}:{port}/204"}, "x"), slots)
            assert found[0] == "passing", found
        nursery.cancel_scope.cancel()
    assert not {"localhost", "shop.internal", "shop"} & {*requests}


async def test_checks_share_a_lookup_and_fall_back_to_the_previous_address(http, stalled_dns):
    requests, release = stalled_dns
    port = http.rpartition(":")[2]
    once = check({"http": f"http://a.test:{port}/204", "timeout": "20s"}, "x")
    found = []

    async def run():
        found.append(await run_check(once))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(run)
        await trio.testing.wait_all_tasks_blocked()
        release.set()
    assert ([status for status, _ in found], requests) == (["passing"] * 5, ["a.test"])
    release.clear()
    names = host_names.host_names()
    # Make the cached addresses stale.
    names._known["a.test"] = (-1e9, names._known["a.test"][1])
    assert (await run_check(once))[0] == "passing"
    assert requests == ["a.test"] * 2


async def test_absolute_name_reaches_dns_with_its_final_dot(stalled_dns):
    requests, release = stalled_dns
    release.set()
    for host in ("db.test.", "shop.internal."):
        assert await host_names.host_names().addresses(host) == ["127.0.0.1"]
    assert requests == ["db.test."]


async def test_deleted_dns_name_does_not_fall_back_to_the_previous_address(stalled_dns):
    _, release = stalled_dns
    release.set()
    names = host_names.host_names()
    names._known["gone.test"] = (-1e9, ["127.0.0.1"])
    status, why = await run_check(check({"tcp": "gone.test:1"}, "x"))
    assert (status, why) == ("critical", "gone.test:1: no such name")


@pytest.mark.parametrize(
    "options",
    [
        {"http": "http://monitor:hunter2@127.0.0.1:1/health?token=hunter2"},
        {
            "http": "http://127.0.0.1:PORT/404/hunter2",
            "header": {"Authorization": "Bearer hunter2"},
        },
        {"http": "http://monitor:hunter2@127.0.0.1:PORT/503", "body": "hunter2", "method": "PUT"},
        {"tcp": "monitor:hunter2@127.0.0.1:1"},
        {"command": ["echo", "https://monitor:hunter2@example.org/ is away"]},
    ],
)
async def test_check_output_is_free_of_passwords(http, options):
    port = http.rpartition(":")[2]
    given = {k: v.replace("PORT", port) if isinstance(v, str) else v for k, v in options.items()}
    _, output = await run_check(check(given, "x"))
    assert output
    assert "hunter2" not in output


@pytest.mark.parametrize(
    ("target", "redirect", "is_sent"),
    [("https", "https", True), ("http", "https", True), ("https", "http", False)],
)
def test_custom_headers_do_not_follow_a_redirect_to_cleartext(target, redirect, is_sent):
    defined = check({"http": f"{target}://localhost/", "header": {"X-Token": ["secret"]}}, "id")
    headers = _request_headers(defined, urlsplit(f"{redirect}://localhost/other"), b"")
    assert (("x-token", "secret") in headers) == is_sent
