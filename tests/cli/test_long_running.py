"""Long-running subcommands must survive errors and keep running until they receive a signal."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread

import pytest
import trio

from coterie.agent.access.tokens import generate_token
from coterie.agent.http.requests import streams
from coterie.cli.subcommands import render
from tests.agent.clusters import UNUSED_ADDRESS, Cluster
from tests.agent.http.served import served
from tests.cli.running import run, run_failing, run_ok
from tests.waiting import until

COTERIE = [sys.executable, "-P", "-m", "coterie"]

TEMPLATE = '{% for each in service("web") %}\n{{ each.meta.path * each.weight }}\n{% endfor %}\n'


class RunningSubcommand:
    """A running subcommand and the files that capture its stdout (`out`) and stderr (`log`)."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, log: Path) -> None:
        self.process, self.out, self.log = process, out, log

    def wait_for_stderr(self, text: str, times: int = 1) -> None:
        until(lambda: self.log.read_text().count(text) >= times)

    def wait_for_stdout(self, text: str) -> None:
        until(lambda: text in self.out.read_text())

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None


@contextmanager
def running_subcommand(
    directory: Path, *arguments: object, wrapper: tuple[str, ...] = ()
) -> Iterator[RunningSubcommand]:
    """Run a subcommand during the block, assert that it is still running, and send SIGTERM."""
    out, log = directory / "stdout", directory / "stderr"
    command = [*wrapper, *COTERIE, *map(str, arguments)]
    with out.open("wb") as stdout, log.open("wb") as stderr:
        process = subprocess.Popen(command, cwd=directory, stdout=stdout, stderr=stderr)
    try:
        yield RunningSubcommand(process, out, log)
        assert process.poll() is None
        process.terminate()
        process.wait(20)
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def template(tmp_path):
    (tmp_path / "template").write_text(TEMPLATE)
    return tmp_path / "template"


@pytest.fixture
def register(agent, capsys):
    """Yield a function that registers an instance of `web`, and deregister all afterward."""
    ids = set()

    def register_instance(name, *options):
        ids.add(name)
        run_ok(capsys, "services", "register", "web", f"--id={name}", *options, "--timeout=30")

    yield register_instance
    for name in ids:
        run("services", "deregister", "web", f"--id={name}", "--timeout=30")


def test_render_keeps_file_after_template_or_write_error(template, register, tmp_path, capsys):
    out, size_limit = tmp_path / "out", ("sh", "-c", 'ulimit -f 4; exec "$@"', "sh")
    register("a", "--meta=path=one")
    with running_subcommand(tmp_path, "render", template, out, wrapper=size_limit) as subcommand:
        until(lambda: out.exists() and out.read_text() == "one\n")
        register("b")
        subcommand.wait_for_stderr("has no attribute 'path'")
        register("b", "--meta=path=two", "--weight=9999")
        subcommand.wait_for_stderr("File too large")
        assert out.read_text() == "one\n"
        register("b", "--meta=path=two")
        until(lambda: out.read_text() == "one\ntwo\n")
        # Each error is reported only once.
        assert subcommand.log.read_text().count("\n") == 2
    assert {path.name for path in tmp_path.iterdir()} == {"template", "out", "stdout", "stderr"}


def test_render_kills_and_retries_hung_command(template, register, tmp_path):
    out, script, ran = tmp_path / "out", tmp_path / "reload", tmp_path / "ran"
    script.write_text(
        "#!/bin/sh\n"
        "[ -e hung ] && exec touch ran\n"
        "sleep 1000 &\n"
        "echo $! > part && mv part hung\n"
        "wait\n"
    )
    script.chmod(0o755)
    register("a", "--meta=path=one")
    options = "--exec", script, "--command-timeout", "500ms"
    with running_subcommand(tmp_path, "render", template, out, *options) as subcommand:
        until(ran.exists)
        assert "timed out after 0.5 s" in subcommand.log.read_text()
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "hung").read_text()), 0)


def test_render_waits_for_agent_and_survives_restarts(template, tmp_path):
    out, cluster = tmp_path / "out", Cluster(["solo"])
    (solo,) = cluster.agents
    try:
        solo.start(join=[])
        until(solo.is_ready)
        solo.kill()
        with running_subcommand(
            tmp_path, "render", template, out, "--agent", solo.http
        ) as subcommand:
            subcommand.wait_for_stderr("cannot reach")
            for path in ("one", "two"):
                solo.start(join=[])
                until(solo.is_ready)
                body = json.dumps({"meta": {"path": path}})
                solo.client.request("PUT", "v1", "services", "web", "a", body=body)
                until(lambda: out.exists() and out.read_text() == f"{path}\n")  # noqa: B023
                solo.terminate()
                solo.wait(20)
            assert subcommand.is_running
    finally:
        cluster.close(keep_logs=False)


def test_render_once_gives_up_if_agent_stays_unreachable(
    template, register, tmp_path, capsys, monkeypatch
):
    out = tmp_path / "out"
    out.write_text("before")
    command = "render", str(template), str(out), "--once"
    monkeypatch.setattr(render, "ONCE_TIMEOUT_SECONDS", 0.0)
    error = run_failing(capsys, 4, *command, "--agent", UNUSED_ADDRESS)
    assert "gave up after 0 s (cannot reach" in error
    assert out.read_text() == "before"


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["absent", "out"], 4, "template not found"),
        (["template", "absent/out"], 4, "no such directory"),
        (["template", "."], 4, "not a regular file"),
        (["template", "out", "--exec", "./absent"], 2, "command not found: './absent'"),
        (["template", "out", "--agent", "ftp://a"], 2, "invalid address"),
        (["wrong", "out"], 4, "'nothing' is undefined"),
    ],
)
def test_render_exits_on_error_at_startup(
    agent, template, tmp_path, capsys, monkeypatch, arguments, code, message
):
    monkeypatch.chdir(tmp_path)
    Path("wrong").write_text("{{ nothing }}")
    assert message in run_failing(capsys, code, "render", *arguments)
    assert not Path("out").exists()


def test_render_strips_byte_order_mark_and_preserves_owner(agent, tmp_path, capsys):
    template, out = tmp_path / "template", tmp_path / "out"
    (tmp_path / "part").write_bytes(b"\xef\xbb\xbfpart\r\n")
    template.write_bytes(b"\xef\xbb\xbf{% include 'part' %}\r\nwhole\r\n")
    out.write_text("before")
    out.chmod(0o604)
    if os.geteuid() == 0:
        os.chown(out, 1234, 2345)
    before = out.stat()
    assert run_ok(capsys, "render", str(template), str(out), "--once") == ""
    assert out.read_bytes() == b"part\nwhole\n"
    after = out.stat()
    assert (after.st_uid, after.st_gid, after.st_mode) == (
        before.st_uid,
        before.st_gid,
        before.st_mode,
    )


def isolated(*kinds: str) -> list[str]:
    """Return a command prefix that creates the namespaces `kinds`, or skip the test."""
    command = ["unshare", *kinds]
    try:
        probe = subprocess.run([*command, "true"], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("`unshare` is not installed")
    if probe.returncode:
        pytest.skip(f"cannot create a namespace: {probe.stderr.strip()}")
    return command


def test_render_writes_bind_mounted_file_in_place(template, register, tmp_path):
    register("a", "--meta=path=one")
    host_file, out = tmp_path / "host", tmp_path / "out"
    host_file.write_text("longer previous content\n")
    out.touch()
    mounted = 'mount --bind host out && exec "$@"'
    command = [*COTERIE, "render", template, out, "--once"]
    namespace = isolated("--mount")
    subprocess.run([*namespace, "sh", "-c", mounted, "sh", *command], cwd=tmp_path, check=True)
    assert host_file.read_text() == "one\n"
    assert out.read_text() == ""
    assert {path.name for path in tmp_path.iterdir()} == {"template", "host", "out"}


@pytest.mark.parametrize(
    "arguments",
    [
        ["monitor"],
        ["watch", "x"],
        ["render", "template", "out"],
        ["lead", "first", "--", "sleep", "1000"],
        ["wait", "--for", "members=9"],
    ],
)
def test_subcommand_as_pid_1_exits_on_sigterm(agent, template, tmp_path, arguments):
    command = [*isolated("--pid", "--fork", "--kill-child"), *COTERIE, *arguments]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL) as unshare:
        children = "/proc/{0}/task/{0}/children"
        first = partial(Path(children.format(unshare.pid)).read_text)
        until(first)
        process_1 = int(first())
        # Once PID 1 has forked the real command, it is ready to forward signals.
        until(Path(children.format(process_1)).read_text)
        os.kill(process_1, 15)
        assert unshare.wait(20) == 128 + 15


def test_watch_reconnects_after_agent_restart(tmp_path):
    cluster = Cluster(["solo"])
    (solo,) = cluster.agents
    try:
        solo.start(join=[])
        until(solo.is_ready)
        with running_subcommand(tmp_path, "watch", "x", "--agent", solo.http) as subcommand:
            subcommand.wait_for_stdout("snapshot")
            for number, (stop, expected_error) in enumerate(
                [(solo.terminate, "has left"), (solo.kill, "off")]
            ):
                body = json.dumps({"increment": 1})
                solo.client.request("POST", "v1", "counters", "x", body=body)
                subcommand.wait_for_stdout(f": {number + 1}}}")
                stop()
                solo.wait(20)
                subcommand.wait_for_stderr(expected_error)
                solo.start(join=[])
                until(solo.is_ready)
            subcommand.wait_for_stdout('{"x": 2}}\n{"kind": "snapshot"')
    finally:
        cluster.close(keep_logs=False)


async def test_render_and_lead_survive_token_rotation(tmp_path, monkeypatch, template):
    # The agent revalidates tokens at every keep-alive.
    monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.05)
    (old_token, one), (new_token, two) = (
        generate_token("write", name="one"),
        generate_token("write", name="two"),
    )
    agent_tokens, client_token = tmp_path / "tokens", tmp_path / "token"
    agent_tokens.write_text(f"{one.line()}\n{two.line()}\n")
    client_token.write_text(old_token)
    done, directories = tmp_path / "done", [tmp_path / name for name in ("render", "lead")]

    def check(address: str) -> None:
        for directory in directories:
            directory.mkdir()
        options = "--agent", address, "--token-file", client_token
        script = f"echo begun; while [ ! -e {done} ]; do sleep 0.05; done; exit 5"
        lead = "lead", *options, "job", "--", "sh", "-c", script
        out = tmp_path / "out"
        with running_subcommand(directories[0], "render", *options, template, out) as rendering:
            process = subprocess.Popen(
                [*COTERIE, *map(str, lead)], stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
            with process:
                assert process.stdout is not None
                assert process.stderr is not None
                assert process.stdout.readline() == b"begun\n"
                until(out.exists)
                client_token.write_text(new_token)
                agent_tokens.write_text(f"{two.line()}\n")
                assert b"no longer valid" in (line := process.stderr.readline())
                assert b"this agent is still the leader" in line
                rendering.wait_for_stderr("no longer valid")
                done.touch()
                assert process.wait(20) == 5

    async with served(http_tokens=agent_tokens) as address:
        with trio.fail_after(60):
            await trio.to_thread.run_sync(check, address)


def test_lead_retries_candidacy_after_agent_leaves(tmp_path):
    paths = []

    class Agent(BaseHTTPRequestHandler):
        """A fake agent that closes the first candidacy stream and elects the second."""

        protocol_version = "HTTP/1.1"

        def do_POST(self):
            paths.append(self.path)
            self.send_response(200)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(b": here\n\n")
            if len(paths) > 1:
                self.wfile.write(b'data: {"kind": "leading", "name": "job", "term": "7/a"}\n\n')
                self.wfile.flush()
                finished.wait(20)

        def do_DELETE(self):
            paths.append(self.path)
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            """Suppress request logging."""

    finished = Event()
    with ThreadingHTTPServer(("127.0.0.1", 0), Agent) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"
        command = [*COTERIE, "lead", "job", "--agent", address, "--", "sh", "-c", "exit 5"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
        finished.set()
        server.shutdown()
    assert (done.returncode, done.stderr) == (
        5,
        f"coterie: the agent at http://{address} has left\n",
    )
    first, second, resigned = paths
    assert first != second
    # The second candidacy is withdrawn after the command exits.
    assert resigned.rpartition("/")[2] in second
