"""Tests of behavior common to all RPCs (deadlines, compression, tokens, TLS) and doc examples."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
import trio

from coterie.agent.access.tokens import generate_token
from coterie.agent.grpc.descriptors import FILES, services
from coterie.agent.grpc.framing import CallResponse
from coterie.agent.grpc.health import v1 as health
from coterie.agent.grpc.reflection import v1 as reflection
from coterie.agent.grpc.service import REQUIRED_SCOPES
from coterie.agent.grpc.stubs import Stub
from coterie.agent.grpc.values import to_message, v1
from coterie.agent.http.requests.bodies import DISCONNECT_CALLBACK_KEY
from tests.agent.access.certificates import make_ca, make_cert
from tests.agent.grpc.calling import SECONDS, Agent, fails, with_agent
from tests.agent.http.served import served

ROOT = Path(__file__).parents[3]
PROTOS = ROOT / "agent" / "grpc"
PAGE = ROOT / "docs" / "reference" / "grpc.md"
PLUGIN = shutil.which("grpc_ruby_plugin")

ADDRESS = "127.0.0.1:7848"
"""The agent address used in the documentation examples."""

RUBY_CLIENT = """\
require "coterie_services_pb"
include Coterie::V1

data = Data::Stub.new("127.0.0.1:7848", :this_channel_is_insecure)
visit = Change.new(name: "visits", counter: CounterChange.new(increment: 5))
theme = MapChange.new(put: { "theme" => Value.new(string_value: "dark") })
changes = [visit, Change.new(name: "config", map: theme)]
data.write(WriteRequest.new(changes: changes, acks: "majority"))
visits, config = data.get(GetRequest.new(names: ["visits", "config"])).values.to_a
puts visits.value.int_value
puts config.value.map_value.entries["theme"].string_value
"""
"""The Python example of the manual, translated to Ruby."""


@pytest.mark.needs("protoc")
def test_descriptor_set_matches_proto_files(tmp_path):
    out = tmp_path / "descriptors"
    files = sorted(path.name for path in PROTOS.glob("*.proto"))
    subprocess.run(["protoc", f"--descriptor_set_out={out}", *files], cwd=PROTOS, check=True)
    assert type(FILES).FromString(out.read_bytes()) == FILES, "see agent/grpc/descriptors.py"


def test_every_rpc_declares_required_scope():
    calls = {f"/{name}/{call.name}" for name, found in services().items() for call in found.methods}
    assert calls == set(REQUIRED_SCOPES)


def example(language):
    (text,) = re.findall(
        rf"^```{language}\n(.*?)^```", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL
    )
    return text


async def run_example(*command):
    """Run an example program against a test agent and return its output."""
    async with served() as address:
        done = await trio.run_process(
            [word.replace(ADDRESS, address) for word in command], capture_stdout=True
        )
    return done.stdout.decode()


async def test_python_example_runs():
    assert await run_example(sys.executable, "-c", example("py")) == "5\ndark\n"


@pytest.mark.needs("protoc")
@pytest.mark.needs("grpc_ruby_plugin", "ruby")
async def test_ruby_client_runs_with_generated_code(tmp_path):
    out = [f"--ruby_out={tmp_path}", f"--grpc_out={tmp_path}", f"--plugin=protoc-gen-grpc={PLUGIN}"]
    await trio.run_process(["protoc", "-I", PROTOS, *out, "coterie.proto"])
    assert await run_example("ruby", "-I", str(tmp_path), "-e", RUBY_CLIENT) == "5\ndark\n"


async def test_call_ends_at_deadline():
    def check(agent):
        with fails(grpc.StatusCode.DEADLINE_EXCEEDED):
            list(agent.data.Watch(v1.WatchRequest(), timeout=0.2))
        request = v1.WriteRequest(acks="2", timeout_seconds=1000)
        with fails(grpc.StatusCode.DEADLINE_EXCEEDED):
            agent.data.Write(request, timeout=0.2)

    await with_agent(check)


class Client:
    """A fake ASGI connection on which one empty message has been sent."""

    def __init__(self, **headers):
        self.sent = []
        named = [(name.encode(), value.encode()) for name, value in headers.items()]
        self.scope = {"type": "http", "path": "/", "http_version": "2", "headers": named}
        self.scope[DISCONNECT_CALLBACK_KEY] = lambda callback: setattr(self, "disconnect", callback)
        self.incoming, self.receive = trio.open_memory_channel(10)
        self.incoming.send_nowait({"type": "http.request", "body": b"\0\0\0\0\0"})

    async def send(self, message):
        self.sent.append(message)

    def status(self):
        return dict(self.sent[-1]["headers"])


async def endless(_):
    async def responses():
        yield b"x"
        await trio.sleep_forever()

    return responses()


async def test_call_ends_when_client_disconnects(autojump_clock):
    client = Client()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(CallResponse(endless), client.scope, client.receive.receive, client.send)
        await trio.testing.wait_all_tasks_blocked()
        assert client.sent[-1]["body"] == b"\0\0\0\0\1x"
        client.disconnect()


async def test_server_enforces_grpc_timeout_header(autojump_clock):
    for header, seconds in (("2S", 2), ("1500m", 1.5), ("1M", 60), ("00000010u", 1e-5)):
        client, started = Client(**{"grpc-timeout": header}), trio.current_time()
        await CallResponse(endless)(client.scope, client.receive.receive, client.send)
        assert client.status()[b"grpc-status"] == b"4"
        assert trio.current_time() - started == pytest.approx(seconds)
    client = Client(**{"grpc-timeout": "soon"})
    await CallResponse(endless)(client.scope, client.receive.receive, client.send)
    assert client.status()[b"grpc-status"] == b"3"


async def test_gzip_is_accepted_and_other_encodings_are_rejected():
    request = v1.WriteRequest(changes=[v1.Change(name="r", register=to_message("x" * 100_000))])

    def check(agent):
        agent.data.Write(request, timeout=SECONDS, compression=grpc.Compression.Gzip)
        assert len(agent.get("r").value.string_value) == 100_000
        with fails(grpc.StatusCode.UNIMPLEMENTED, "must be gzip, got 'deflate'"):
            agent.data.Write(request, timeout=SECONDS, compression=grpc.Compression.Deflate)
        request.changes[0].register.string_value = "x" * 5_000_000
        with fails(grpc.StatusCode.RESOURCE_EXHAUSTED, "more than 4194304 bytes"):
            agent.data.Write(request, timeout=SECONDS, compression=grpc.Compression.Gzip)

    await with_agent(check)


async def test_error_details_preserve_special_characters():
    def check(agent):
        for name in ("zwölf %\n", "ü" * 2000):
            agent.write(name=name, flag=True)
            with fails(grpc.StatusCode.FAILED_PRECONDITION, repr(name)[:400]):
                agent.write(name=name, counter={"increment": 1})

    await with_agent(check)


async def test_http1_request_to_grpc_path_returns_415():
    async with served() as address:
        line = ["curl", "-sS", "-X", "POST", f"http://{address}/coterie.v1.Data/Get"]
        done = await trio.run_process(line, capture_stdout=True)
    assert json.loads(done.stdout)["status"] == 415


def test_protobuf_is_not_imported_at_startup():
    program = (
        "import sys, coterie.agent.server.application; assert 'google.protobuf' not in sys.modules"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True)


async def test_missing_protobuf_error_names_the_extra(monkeypatch):
    for name in list(sys.modules):
        if name in ("coterie.agent.grpc.dispatch", "coterie.agent.grpc.descriptors"):
            monkeypatch.delitem(sys.modules, name)
        if name.startswith("google.protobuf"):
            monkeypatch.setitem(sys.modules, name, None)

    def check(agent):
        with fails(grpc.StatusCode.UNIMPLEMENTED, "pip install 'protobuf>="):
            agent.get("x")

    await with_agent(check)


async def test_token_scope_and_prefix_are_enforced_over_tls(tmp_path):
    ca = make_ca(tmp_path)
    server, file = make_cert(ca, "server"), tmp_path / "tokens"
    issued = {
        "reader": generate_token("read", name="reader"),
        "till": generate_token("write", "shop/", "till"),
    }
    file.write_text("".join(f"{token.line()}\n" for _, token in issued.values()))
    settings = {"http_cert": server.cert, "http_key": server.key, "http_tokens": file}

    def agent(address, name):
        secret = grpc.access_token_call_credentials(issued[name][0] if name in issued else "wrong")
        tls = grpc.ssl_channel_credentials(ca.cert.read_bytes())
        return Agent(grpc.secure_channel(address, grpc.composite_channel_credentials(tls, secret)))

    def check(address):
        reader, till, untrusted = (agent(address, name) for name in ("reader", "till", "stranger"))
        try:
            assert till.write(name="shop/sold", counter={"increment": 1}).int_value == 1
            assert till.get("shop/sold").value.int_value == 1
            assert reader.get("shop/sold").value.int_value == 1
            assert reader.members.List(v1.ListMembersRequest(), timeout=SECONDS).members
            till.health.Check(health.HealthCheckRequest(), timeout=SECONDS)
            with fails(grpc.StatusCode.PERMISSION_DENIED, "'reader' has scope read, but write"):
                reader.write(name="a", flag=True)
            for call in (
                lambda: till.write(name="bank", flag=True),
                lambda: till.get("bank"),
                lambda: list(till.data.List(v1.ListRequest(), timeout=SECONDS)),
                lambda: next(till.data.Watch(v1.WatchRequest(prefix="s"), timeout=SECONDS)),
                lambda: next(till.messages.Subscribe(v1.SubscribeRequest(), timeout=SECONDS)),
                lambda: till.members.List(v1.ListMembersRequest(), timeout=SECONDS),
            ):
                with fails(grpc.StatusCode.PERMISSION_DENIED, "names starting with 'shop/'"):
                    call()
            with fails(grpc.StatusCode.UNAUTHENTICATED):
                untrusted.get("shop/sold")
        finally:
            for each in (reader, till, untrusted):
                each.channel.close()

    async with served(**settings) as address:
        await trio.to_thread.run_sync(check, address)


async def test_unix_socket_requires_no_token(tmp_path):
    tokens = tmp_path / "tokens"
    tokens.write_text(generate_token("admin")[1].line())

    def check(agent):
        assert agent.write(name="a", counter={"increment": 1}).int_value == 1

    await with_agent(check, http=f"unix:{tmp_path}/coterie.sock", http_tokens=tokens)


async def test_reflection_describes_services():
    def check(agent):
        stub = Stub(agent.channel, "grpc.reflection.v1.ServerReflection")
        queries = [
            {"list_services": ""},
            {"file_containing_symbol": "coterie.v1.Data.Get"},
            {"file_by_filename": "coterie.proto"},
            {"file_containing_symbol": "bank"},
            {"all_extension_numbers_of_type": "coterie.v1.Value"},
        ]
        requests = (reflection.ServerReflectionRequest(**each) for each in queries)
        responses = stub.ServerReflectionInfo(requests, timeout=SECONDS)
        names, by_symbol, by_name, unknown, extensions = responses
        assert {each.name for each in names.list_services_response.service} == set(services())
        assert by_symbol.file_descriptor_response == by_name.file_descriptor_response
        assert unknown.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]
        assert extensions.error_response.error_code == grpc.StatusCode.UNIMPLEMENTED.value[0]

    await with_agent(check)
