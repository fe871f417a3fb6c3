"""`attach`, and the client subcommands with `--application`."""

import asyncio
import logging
import socket
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Config, Node
from coterie.agent import attach, embedded
from coterie.agent.access.tokens import generate_token
from coterie.agent.client import DEFAULT_AGENT, AgentProblemError, AgentUnreachableError, Client
from coterie.cli.applications import find_socket
from coterie.cli.command import main
from coterie.cli.diagnosis import offline_checks
from coterie.node import ConfigError, NodeClosed, NodeError, StartError
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.local_group.runtime_dirs import api_sockets, group_directories
from tests.agent.clusters import UNUSED_ADDRESS
from tests.agent.diagnosis.other_processes import hide_agents_of_other_tests  # noqa: F401
from tests.node.workers import clean_up
from tests.ports import reserve_port
from tests.waiting import until


@pytest.fixture
def application(monkeypatch):
    monkeypatch.setattr(embedded, "RETRY_INTERVAL_SECONDS", 0.02)
    name = f"test-{uuid4().hex}"
    yield name
    clean_up(name)


@pytest.fixture
def node(application):
    with BlockingNode(Config.local(application, name="web", secret=new_secret())) as node:
        yield node


@pytest.fixture
def cli(application, capsys):
    def run(*arguments):
        code = main(["--application", application, *arguments])
        return code, "".join(capsys.readouterr()).strip()

    return run


@pytest.fixture
def address():
    return f"127.0.0.1:{reserve_port()}"


def status_of(address, method, *path, token=None):
    with Client(f"http://{address}", token=token) as client:
        try:
            client.request(method, *path, body="1" if method == "PUT" else None)
        except AgentProblemError as problem:
            return problem.status
        except AgentUnreachableError:
            return 0
    return 200


def name_at(url):
    with Client(url) as client:
        return client.get("v1", "status")["name"]


def test_client_subcommands_reach_the_application(node, cli, tmp_path):
    attach(node)
    node.counter("visits").increment(2)
    assert cli("counter", "increment", "visits") == (0, "3")
    assert node.counter("visits").value == 3
    assert cli("sharded", "put", "s", "k", "1")[0] == 0
    assert node.sharded("s").get("k") == 1
    for command in "members", "keys list":
        code, output = cli(*command.split())
        assert (code, "web" in output) == (0, True)
    assert cli("backup", str(tmp_path / "backup"))[0] == 0
    assert cli("members", "--agent", UNUSED_ADDRESS)[0] == 2


def test_doctor_and_monitor_see_the_log_of_the_node(node, application, cli):
    attach(node)
    log = logging.getLogger("coterie")
    with Client(find_socket(application)) as client, ThreadPoolExecutor() as pool:
        seen = pool.submit(
            any, ("a problem" in str(each) for each in client.stream("v1", "monitor"))
        )
        until(lambda: log.handlers)
        log.warning("a problem")
        try:
            assert seen.result(20)
            assert "a problem" in cli("doctor")[1]
        finally:
            node.close()


def test_request_to_leave_is_rejected(node, cli):
    attach(node)
    code, output = cli("leave")
    assert (code, "leaves with its application" in output, node.phase) == (4, True, "running")


def test_socket_is_private_recreated_and_removed(node, application, cli):
    attach(node)
    paths = api_sockets(application)
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o600}
    for path in paths:
        path.unlink()
    until(lambda: cli("members")[0] == 0)
    node.close()
    assert api_sockets(application) == []
    code, output = cli("members")
    assert (code, "coterie.agent.attach(node)" in output) == (3, True)


def test_cli_skips_stale_sockets_and_distrusts_shared_directories(node, application, cli):
    attach(node)
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(f"{api_sockets(application)[0]}"[:-8] + "0")
    assert cli("members")[0] == 0
    for directory in group_directories(application):
        directory.chmod(0o777)
    assert api_sockets(application) == []


def test_http_is_read_only_without_tokens(node, address):
    attach(node, http=address)
    assert status_of(address, "GET", "v1", "members") == 200
    assert status_of(address, "PUT", "v1", "maps", "m", "k") == 403
    assert status_of(address, "GET", "v1", "backup") == 403
    assert not node.names()
    with Client(f"http://{address}") as client:
        assert b"<html" in b"".join(client.download("dashboard", "index.html"))


def test_http_with_tokens_follows_their_scopes(node, address, tmp_path):
    secret, token = generate_token("admin")
    (tmp_path / "tokens").write_text(token.line())
    attach(node, http=address, http_tokens=tmp_path / "tokens")
    assert status_of(address, "GET", "v1", "members") == 401
    assert status_of(address, "PUT", "v1", "maps", "m", "k", token=secret) == 200
    assert status_of(address, "POST", "v1", "leave", token=secret) == 403


def test_health_serves_only_probes_and_metrics(node, address):
    attach(node, health=address)
    node.wait_ready(timeout=20)
    assert [status_of(address, "GET", path) for path in ("healthz", "readyz")] == [200, 200]
    assert status_of(address, "GET", "v1", "members") == 404
    with Client(f"http://{address}") as client:
        assert b"coterie_members" in b"".join(client.download("metrics"))


def test_another_worker_takes_over_the_port(node, address):
    with BlockingNode(Config.local(node.config.application, secret=node.config.secret)) as first:
        attach(first, http=address)
        attach(node, http=address)
        assert name_at(f"http://{address}") == first.name
    until(lambda: status_of(address, "GET", "healthz") == 200)
    assert name_at(f"http://{address}") == "web"


FORK = """
import os, sys
from coterie import BlockingNode, Config
from coterie.agent import attach
from coterie.agent.client import Client
attach(BlockingNode(Config(bind="127.0.0.1:0")).start(), http=sys.argv[1])
with Client("http://" + sys.argv[1]) as client:
    client.get("healthz")
if not os.fork():
    print(flush=True)
    sys.stdin.read()
os._exit(0)
"""


def test_forked_child_does_not_keep_the_port(address):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", FORK, address], **pipes) as parent:
        assert parent.stdout.readline()
        parent.wait()
        socket.create_server(("127.0.0.1", int(address.partition(":")[2]))).close()


async def test_trio_node_can_be_attached_on_each_start(application):
    node = Node(Config.local(application, name="feed"))
    for _ in range(2):
        async with node:
            attach(node)
            url = await trio.to_thread.run_sync(find_socket, application)
            assert await trio.to_thread.run_sync(name_at, url) == "feed"
        assert api_sockets(application) == []


def test_asyncio_node_serves_while_its_event_loop_is_blocked(application):
    async def use():
        async with AsyncioNode(Config.local(application, name="api")) as node:
            attach(node)
            assert name_at(find_socket(application)) == "api"

    asyncio.run(use())


def test_invalid_use_is_rejected(node, tmp_path):
    with pytest.raises(ConfigError, match=r'http_tokens is required.*http_tokens="tokens"'):
        attach(node, http="0.0.0.0:0")
    for health in "127.0.0.1:7849", "0.0.0.0:7849":
        with pytest.raises(ConfigError, match="health: must use a different port than http"):
            attach(node, http="127.0.0.1:7849", health=health)
    with pytest.raises(StartError, match="cannot serve unix:"):
        attach(node, http=f"unix:{tmp_path}/absent/api")
    attach(node)
    with pytest.raises(NodeError, match="already attached"):
        attach(node)
    plain = BlockingNode(Config(bind="127.0.0.1:0"))
    with pytest.raises(NodeClosed):
        attach(plain, http="127.0.0.1:0")
    with plain, pytest.raises(ConfigError, match="without an application"):
        attach(plain)


def test_doctor_recognizes_a_running_application(node, application):
    def advice():
        findings = offline_checks.examine(DEFAULT_AGENT, None)
        (remedy,) = [each.remedy for each in findings if repr(application) in each.what]
        return remedy

    command = f"run `coterie --application {application} doctor`"
    assert advice() == f"call coterie.agent.attach(node) in the application, and then {command}"
    attach(node)
    assert advice() == command


def test_hint_keeps_the_application_and_works_when_pasted(node, cli, application):
    attach(node)
    _, text = cli("keys", "remove", "00000000")
    program, *arguments = text.partition("try: run ")[2].split()
    assert [program, *arguments[-2:]] == ["coterie", "--application", application]
    assert main(arguments) == 0


def test_argument_that_is_not_utf8_is_a_usage_error(node, cli):
    attach(node)
    code, text = cli("map", "update", "cities", '{"a": "K\udcf6ln"}')
    assert code == 2
    assert "use UTF-8" in text


def test_attach_warns_about_sockets_that_it_cannot_bind(application, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(embedded, "group_directories", lambda _: [tmp_path / ("x" * 120)])
    (file := tmp_path / "f").touch()
    with BlockingNode(Config.local(application)) as node:
        attach(node, http=f"unix:{file}")
        until(lambda: "is not a socket" in caplog.text and "set TMPDIR" in caplog.text)


def test_embedded_node_refuses_the_setting_http():
    with pytest.raises(ConfigError, match="attach"):
        BlockingNode(Config(bind="127.0.0.1:0", http="127.0.0.1:0")).start()
