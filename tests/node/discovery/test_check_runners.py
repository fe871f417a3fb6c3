"""One run of a check, against servers of our own."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

import grpc
import pytest
import trio
import trio.testing

from coterie.node.discovery import host_names
from coterie.node.discovery.check_runners import OUTPUT_MAX, probe
from coterie.node.service_definitions import check
from tests.agent.certificates import authority, signed


class Answers(BaseHTTPRequestHandler):
    """Answers with the status in the path, and says what was asked."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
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
            """The check has read enough."""

    def log_message(self, *_):
        """Say nothing."""


@pytest.fixture(scope="module")
def http():
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("path", "more", "status", "says"),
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
async def test_an_http_check_goes_by_the_status(http, path, more, status, says):
    found, output = await probe(check({"http": http + path, **more}, "x"))
    assert found == status
    assert says in output
    assert len(output) < 2 * OUTPUT_MAX


async def answered(answer, options):
    """The result of a check whose server sends this and leaves the connection open, or closes it
    where there is no answer; and what was asked.
    """
    asked = []

    async def serve(stream):
        asked.append((await stream.receive_some()).decode("latin-1"))
        if answer:
            await stream.send_all(answer)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        port = listener.socket.getsockname()[1]
        options = options | {"http": options["http"].replace("PORT", str(port))}
        found = await probe(check(options, "x"))
        nursery.cancel_scope.cancel()
    return found, "".join(asked)


async def test_the_status_decides_however_slow_the_text_is():
    options = {"http": "http://127.0.0.1:PORT/", "timeout": "500ms"}
    for answer in (
        b"HTTP/1.1 200 OK\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc",
    ):
        found, _ = await answered(answer, options)
        assert found == ("passing", "200 OK: abc")


async def test_a_server_that_gives_no_answer_is_told_apart():
    found, why = (await answered(b"", {"http": "http://127.0.0.1:PORT/"}))[0]
    assert (found, "closed without an answer" in why) == ("critical", True), why
    found, why = (await answered(b"HTTP/1.1 400 No\r\n\r\n", {"http": "https://127.0.0.1:PORT/"}))[
        0
    ]
    assert (found, "no TLS there" in why) == ("critical", True), why


async def test_a_url_and_headers_are_sent_as_they_are_meant():
    options = {"http": "http://127.0.0.1:PORT/\xfc b?a=1%20&b=c d", "header": {"X-Key": ["1", "2"]}}
    options["header"] |= {"Host": "app.example.org", "Content-Length": "7"}
    found, asked = await answered(b"HTTP/1.1 204 No Content\r\n\r\n", options)
    assert found[0] == "passing"
    first, *lines = asked.split("\r\n")
    assert first == "GET /%C3%BC%20b?a=1%20&b=c%20d HTTP/1.1"
    assert [line for line in lines if line.startswith("x-key")] == ["x-key: 1", "x-key: 2"]
    assert {"host: app.example.org", "content-length: 0"} <= {*lines}


async def test_a_check_over_tls_asks_for_a_certificate_that_is_trusted(tmp_path):
    certificate = signed(authority(tmp_path), "server")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://127.0.0.1:{server.server_port}/200"
        status, why = await probe(check({"http": url}, "x"))
        assert (status, "certificate" in why) == ("critical", True)
        assert (await probe(check({"http": url, "tls_skip_verify": True}, "x")))[0] == "passing"
        server.shutdown()


async def test_grpc_checks_ask_for_a_service():
    states = {b"": b"\x08\x01", b"\x0a\x06orders": b"\x08\x02"}

    def answer(request, context):
        if request not in states:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such service")
        return states[request]

    server = grpc.server(ThreadPoolExecutor(2))
    handler = grpc.unary_unary_rpc_method_handler(answer)
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": handler})]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        for service, status, says in (
            ("", "passing", "SERVING"),
            ("/orders", "critical", "NOT_SERVING"),
            ("/carts", "critical", "no such service"),
        ):
            found, why = await probe(check({"grpc": f"127.0.0.1:{port}{service}"}, "x"))
            assert (found, says in why) == (status, True), why
    finally:
        server.stop(None)


async def test_what_never_answers_costs_no_more_than_its_time():
    with socket.create_server(("127.0.0.1", 0), backlog=5) as silent:
        port = silent.getsockname()[1]
        with trio.fail_after(20):
            for options in (
                {"http": f"http://127.0.0.1:{port}"},
                {"grpc": f"127.0.0.1:{port}"},
                {"tcp": f"127.0.0.1:{port}", "tcp_use_tls": True},
                {"command": "sleep 60"},
            ):
                status, why = await probe(check({**options, "timeout": "50ms"}, "x"))
                assert (status, "0.05 s" in why) == ("critical", True), why
    assert await probe(check({"tcp": f"127.0.0.1:{port}"}, "x")) == (
        "critical",
        f"127.0.0.1:{port}: Connection refused",
    )


@pytest.mark.parametrize(
    ("command", "status", "says"),
    [
        ("echo fine", "passing", "fine"),
        (["sh", "-c", "echo slow; exit 1"], "warning", "slow"),
        ("sh -c 'exit 2'", "critical", "ended with status 2"),
        ("/no/such/program", "critical", "cannot be started"),
        ("sh -c 'yes | head -c 100000'", "passing", "y"),
    ],
)
async def test_a_command_goes_by_its_exit_code(command, status, says):
    found, output = await probe(check({"command": command}, "x"))
    assert found == status
    assert says in output
    assert len(output) <= OUTPUT_MAX


@pytest.fixture
def silent_server(monkeypatch, tmp_path):
    """A name server that answers nothing until it is set free, and a machine that knows one name.
    The names that were looked up, and the event that sets it free.
    """
    hosts, asked, free, honest = tmp_path / "hosts", [], Event(), socket.getaddrinfo
    hosts.write_text("127.0.0.1 localhost\n127.0.0.1  Shop.internal shop  # ours\n")
    monkeypatch.setattr(host_names, "HOSTS", hosts)

    def getaddrinfo(host, *given, **named):
        if host == "127.0.0.1":
            return honest(host, *given, **named)
        asked.append(host)
        free.wait(30)
        if host == "gone.test":
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", ("127.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield asked, free
    free.set()


async def test_a_check_waits_for_no_name_server_that_it_does_not_need(http, silent_server):
    asked, _ = silent_server
    port = http.rpartition(":")[2]
    slots = trio.CapacityLimiter(1)
    async with trio.open_nursery() as nursery:
        for number in range(100):
            url = f"http://other-{number}.test:{port}/"
            nursery.start_soon(probe, check({"http": url}, "x"), slots)
        await trio.testing.wait_all_tasks_blocked()
        for host in ("localhost", "SHOP.internal", "shop", "127.0.0.1"):
            with trio.fail_after(10):
                found = await probe(check({"http": f"http://{host}:{port}/204"}, "x"), slots)
            assert found[0] == "passing", found
        nursery.cancel_scope.cancel()
    assert not {"localhost", "shop.internal", "shop"} & {*asked}


async def test_checks_of_one_name_share_its_look_up_and_then_its_last_address(http, silent_server):
    asked, free = silent_server
    port = http.rpartition(":")[2]
    once = check({"http": f"http://a.test:{port}/204", "timeout": "20s"}, "x")
    found = []

    async def run():
        found.append(await probe(once))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(run)
        await trio.testing.wait_all_tasks_blocked()
        free.set()
    assert ([status for status, _ in found], asked) == (["passing"] * 5, ["a.test"])
    free.clear()
    names = host_names.host_names()
    names._known["a.test"] = (-1e9, names._known["a.test"][1])  # long ago
    assert (await probe(once))[0] == "passing"
    assert asked == ["a.test"] * 2


async def test_a_name_that_is_gone_is_not_called_any_more(silent_server):
    _, free = silent_server
    free.set()
    names = host_names.host_names()
    names._known["gone.test"] = (-1e9, ["127.0.0.1"])
    status, why = await probe(check({"tcp": "gone.test:1"}, "x"))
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
async def test_no_output_has_a_password(http, options):
    port = http.rpartition(":")[2]
    given = {k: v.replace("PORT", port) if isinstance(v, str) else v for k, v in options.items()}
    _, output = await probe(check(given, "x"))
    assert output
    assert "hunter2" not in output
