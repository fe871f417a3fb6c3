"""Verbs that run until a signal ends them, whatever happens meanwhile."""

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

from coterie.agent.access.tokens import new
from coterie.agent.http.requests import streams
from coterie.cli.demo.cluster import Cluster
from coterie.cli.subcommands import render
from tests.agent.http.served import served
from tests.cli.running import failing, printed, run
from tests.node.waiting import until

COTERIE = [sys.executable, "-P", "-m", "coterie"]

TEMPLATE = '{% for each in service("web") %}\n{{ each.meta.path * each.weight }}\n{% endfor %}\n'


class Verb:
    """A verb that runs, and the files with what it prints and says."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, log: Path) -> None:
        self.process, self.out, self.log = process, out, log

    def until_said(self, text: str, times: int = 1) -> None:
        until(lambda: self.log.read_text().count(text) >= times)

    def until_printed(self, text: str) -> None:
        until(lambda: text in self.out.read_text())

    @property
    def runs(self) -> bool:
        return self.process.poll() is None


@contextmanager
def running_verb(folder: Path, *words: object, before: tuple[str, ...] = ()) -> Iterator[Verb]:
    """Such a verb, which SIGTERM ends at last."""
    out, log = folder / "printed", folder / "said"
    command = [*before, *COTERIE, *map(str, words)]
    with out.open("wb") as stdout, log.open("wb") as stderr:
        process = subprocess.Popen(command, cwd=folder, stdout=stdout, stderr=stderr)
    try:
        yield Verb(process, out, log)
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
    """Register instances of the service that the template is about."""
    ids = set()

    def one(name, *options):
        ids.add(name)
        printed(capsys, "services", "register", "web", f"--id={name}", *options)

    yield one
    for name in ids:
        run("services", "deregister", "web", f"--id={name}")


def test_an_odd_instance_and_a_full_disk_leave_the_file_as_it_is(
    template, register, tmp_path, capsys
):
    out, small = tmp_path / "out", ("sh", "-c", 'ulimit -f 4; exec "$@"', "sh")
    register("a", "--meta=path=one")
    with running_verb(tmp_path, "render", template, out, before=small) as verb:
        until(lambda: out.exists() and out.read_text() == "one\n")
        register("b")
        verb.until_said("has no attribute 'path'")
        register("b", "--meta=path=two", "--weight=9999")
        verb.until_said("File too large")
        assert out.read_text() == "one\n"
        register("b", "--meta=path=two")
        until(lambda: out.read_text() == "one\ntwo\n")
        assert verb.log.read_text().count("\n") == 2  # each trouble is said once
    assert {path.name for path in tmp_path.iterdir()} == {"template", "out", "printed", "said"}


def test_a_command_that_hangs_is_ended_and_runs_again(template, register, tmp_path):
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
    with running_verb(tmp_path, "render", template, out, *options) as verb:
        until(ran.exists)
        assert "was ended after 0.5 s" in verb.log.read_text()
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "hung").read_text()), 0)


def test_the_renderer_waits_for_its_agent_and_outlives_it(template, tmp_path):
    out, cluster = tmp_path / "out", Cluster(["solo"])
    (solo,) = cluster.agents
    try:
        solo.start(join=[])
        until(solo.is_ready)
        solo.kill()
        with running_verb(tmp_path, "render", template, out, "--agent", solo.http) as verb:
            verb.until_said("cannot reach")
            for path in ("one", "two"):
                solo.start(join=[])
                until(solo.is_ready)
                body = json.dumps({"meta": {"path": path}})
                solo.client.request("PUT", "v1", "services", "web", "a", body=body)
                until(lambda: out.exists() and out.read_text() == f"{path}\n")  # noqa: B023
                solo.end()
                solo.wait(20)
            assert verb.runs
    finally:
        cluster.close(keep_logs=False)


def test_once_waits_for_an_agent_that_knows_the_services(
    template, register, tmp_path, capsys, monkeypatch
):
    out = tmp_path / "out"
    out.write_text("before")
    command = "render", str(template), str(out), "--once"
    monkeypatch.setattr(render, "ONCE_SECONDS", 0.0)
    nobody = failing(capsys, 1, *command, "--agent", "127.0.0.1:1")
    assert "given up after 0 s (cannot reach" in nobody
    assert out.read_text() == "before"


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        (["absent", "out"], 1, "no template"),
        (["template", "absent/out"], 1, "there is no folder"),
        (["template", "."], 1, "is no file"),
        (["template", "out", "--exec", "./absent"], 2, "no command './absent'"),
        (["template", "out", "--agent", "ftp://a"], 2, "neither"),
        (["wrong", "out"], 1, "'nothing' is undefined"),
    ],
)
def test_what_is_wrong_at_the_start_ends_the_renderer(
    agent, template, tmp_path, capsys, monkeypatch, words, code, why
):
    monkeypatch.chdir(tmp_path)
    Path("wrong").write_text("{{ nothing }}")
    assert why in failing(capsys, code, "render", *words)
    assert not Path("out").exists()


def test_a_byte_order_mark_stays_out_and_the_owner_stays(agent, tmp_path, capsys):
    template, out = tmp_path / "template", tmp_path / "out"
    (tmp_path / "part").write_bytes(b"\xef\xbb\xbfpart\r\n")
    template.write_bytes(b"\xef\xbb\xbf{% include 'part' %}\r\nwhole\r\n")
    out.write_text("before")
    out.chmod(0o604)
    if os.geteuid() == 0:
        os.chown(out, 1234, 2345)
    before = out.stat()
    assert printed(capsys, "render", str(template), str(out), "--once") == ""
    assert out.read_bytes() == b"part\nwhole\n"
    after = out.stat()
    assert (after.st_uid, after.st_gid, after.st_mode) == (
        before.st_uid,
        before.st_gid,
        before.st_mode,
    )


def isolated(*kinds: str) -> list[str]:
    """The beginning of a command with namespaces of its own."""
    command = ["unshare", *kinds]
    try:
        tried = subprocess.run([*command, "true"], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("there is no `unshare` on this machine")
    if tried.returncode:
        pytest.skip(f"this user cannot make a namespace: {tried.stderr.strip()}")
    return command


def test_a_mounted_file_is_written_in_place(template, register, tmp_path):
    register("a", "--meta=path=one")
    of_host, out = tmp_path / "host", tmp_path / "out"
    of_host.write_text("a longer text of before\n")
    out.touch()
    mounted = 'mount --bind host out && exec "$@"'
    command = [*COTERIE, "render", template, out, "--once"]
    namespace = isolated("--mount")
    subprocess.run([*namespace, "sh", "-c", mounted, "sh", *command], cwd=tmp_path, check=True)
    assert of_host.read_text() == "one\n"
    assert out.read_text() == ""
    assert {path.name for path in tmp_path.iterdir()} == {"template", "host", "out"}


@pytest.mark.parametrize(
    "words",
    [
        ["monitor"],
        ["watch", "x"],
        ["render", "template", "out"],
        ["lead", "first", "--", "sleep", "1000"],
        ["wait", "--for", "members=9"],
    ],
)
def test_process_1_of_a_container_ends_at_sigterm(agent, template, tmp_path, words):
    command = [*isolated("--pid", "--fork", "--kill-child"), *COTERIE, *words]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL) as unshare:
        children = "/proc/{0}/task/{0}/children"
        first = partial(Path(children.format(unshare.pid)).read_text)
        until(first)
        process_1 = int(first())
        until(Path(children.format(process_1)).read_text)  # it has begun to attend
        os.kill(process_1, 15)
        assert unshare.wait(20) == 128 + 15


def test_who_follows_a_stream_follows_it_at_the_next_agent_too(tmp_path):
    cluster = Cluster(["solo"])
    (solo,) = cluster.agents
    try:
        solo.start(join=[])
        until(solo.is_ready)
        with running_verb(tmp_path, "watch", "x", "--agent", solo.http) as verb:
            verb.until_printed("snapshot")
            for number, (end, said) in enumerate([(solo.end, "has left"), (solo.kill, "off")]):
                body = json.dumps({"increment": 1})
                solo.client.request("POST", "v1", "counters", "x", body=body)
                verb.until_printed(f": {number + 1}}}")
                end()
                solo.wait(20)
                verb.until_said(said)
                solo.start(join=[])
                until(solo.is_ready)
            verb.until_printed('{"x": 2}}\n{"kind": "snapshot"')
    finally:
        cluster.close(keep_logs=False)


async def test_a_new_token_ends_neither_the_renderer_nor_a_leader(tmp_path, monkeypatch, template):
    monkeypatch.setattr(streams, "KEEP_ALIVE", 0.05)  # the agent looks at tokens that often
    (former, one), (later, two) = new("write", name="one"), new("write", name="two")
    known, own = tmp_path / "tokens", tmp_path / "token"
    known.write_text(f"{one.line()}\n{two.line()}\n")
    own.write_text(former)
    done, folders = tmp_path / "done", [tmp_path / name for name in ("render", "lead")]

    def check(place: str) -> None:
        for folder in folders:
            folder.mkdir()
        options = "--agent", place, "--token-file", own
        script = f"echo begun; while [ ! -e {done} ]; do sleep 0.05; done; exit 5"
        lead = "lead", *options, "job", "--", "sh", "-c", script
        out = tmp_path / "out"
        with running_verb(folders[0], "render", *options, template, out) as rendering:
            process = subprocess.Popen(
                [*COTERIE, *map(str, lead)], stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
            with process:
                assert process.stdout is not None
                assert process.stderr is not None
                assert process.stdout.readline() == b"begun\n"
                until(out.exists)
                own.write_text(later)
                known.write_text(f"{two.line()}\n")
                assert b"no longer valid" in (line := process.stderr.readline())
                assert b"this agent leads on" in line
                rendering.until_said("no longer valid")
                done.touch()
                assert process.wait(20) == 5

    async with served(http_tokens=known) as place:
        with trio.fail_after(60):
            await trio.to_thread.run_sync(check, place)


def test_who_waits_to_lead_waits_on_when_the_agent_has_left(tmp_path):
    asked = []

    class Agent(BaseHTTPRequestHandler):
        """Accepts a candidate and leaves; the next time, it leads."""

        protocol_version = "HTTP/1.1"

        def do_POST(self):
            asked.append(self.path)
            self.send_response(200)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(b": here\n\n")
            if len(asked) > 1:
                self.wfile.write(b'data: {"kind": "leading", "name": "job", "term": "7/a"}\n\n')
                self.wfile.flush()
                over.wait(20)

        def do_DELETE(self):
            asked.append(self.path)
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            """Say nothing."""

    over = Event()
    with ThreadingHTTPServer(("127.0.0.1", 0), Agent) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        place = f"127.0.0.1:{server.server_port}"
        command = [*COTERIE, "lead", "job", "--agent", place, "--", "sh", "-c", "exit 5"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
        over.set()
        server.shutdown()
    assert (done.returncode, done.stderr) == (5, f"coterie: the agent at http://{place} has left\n")
    first, second, ended = asked
    assert first != second
    assert ended.rpartition("/")[2] in second  # it does not lead on
