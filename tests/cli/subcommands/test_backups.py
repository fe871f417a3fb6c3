"""The `backup` and `restore` subcommands and their HTTP routes, against a real agent."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys

import pytest

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.agent.http.requests.bodies import MAX_BODY_BYTES
from tests.agent.clusters import UNUSED_ADDRESS, Cluster
from tests.agent.http.calling import http_request
from tests.agent.mock_servers import serve_once, url
from tests.cli.running import run, run_failing, run_ok, run_reporting
from tests.waiting import until

COTERIE = [sys.executable, "-m", "coterie.cli.command"]


def test_restore_recovers_deleted_entries_only_with_undelete(agent, capsys, tmp_path):
    path = str(tmp_path / "backup")
    run_ok(capsys, "set", "add", "saved", "x")
    assert run_reporting(capsys, "backup", path) == ""
    run_ok(capsys, "set", "remove", "saved", "x")
    assert run_reporting(capsys, "restore", path) == ""
    assert run_ok(capsys, "set", "get", "saved").strip() == ""
    assert run_reporting(capsys, "restore", path, "--undelete") == (
        "1 deleted entries were restored\n"
    )
    assert run_ok(capsys, "set", "get", "saved") == "x\n"
    summary = json.loads(run_reporting(capsys, "backup", path, "-o", "json"))
    assert summary == {"bytes": (tmp_path / "backup").stat().st_size}


def test_backup_and_restore_work_through_pipes(agent, tmp_path):
    saved = subprocess.run([*COTERIE, "backup", "-"], capture_output=True, check=True).stdout
    assert saved.startswith(b"coterie backup ")
    restored = subprocess.run(
        [*COTERIE, "restore", "-"], input=saved, capture_output=True, check=False
    )
    assert (restored.returncode, restored.stdout) == (0, b"")
    assert restored.stderr.startswith(b"the backup holds ")


@pytest.mark.parametrize("subcommand", ["backup", "debug"])
def test_closing_stdout_early_is_an_error(agent, subcommand):
    with subprocess.Popen(
        [*COTERIE, subcommand, "-"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        process.stdout.close()
        assert b"is incomplete: stdout was closed early" in process.stderr.read()
        assert process.wait(20) == 4


def test_backup_and_restore_errors_are_one_line(agent, capsys, tmp_path):
    wrong = tmp_path / "wrong"
    wrong.write_text("some text")
    assert "it has no backup header" in run_failing(capsys, 4, "restore", str(wrong))
    for words in ["restore", tmp_path / "absent"], ["backup", tmp_path / "absent" / "file"]:
        done = subprocess.run([*COTERIE, *words], capture_output=True, text=True, check=False)
        message = f"operating system error on {words[1]} (No such file or directory)"
        assert (done.returncode, done.stdout, done.stderr) == (4, "", f"coterie: {message}\n")
    assert "is not a regular file" in run_failing(capsys, 4, "backup", str(tmp_path))
    unreachable = ["--agent", UNUSED_ADDRESS]
    assert "cannot reach" in run_failing(capsys, 3, "backup", str(tmp_path / "new"), *unreachable)
    assert "no backup header" in run_failing(capsys, 4, "restore", "/dev/zero", *unreachable)
    wrong.write_text("coterie backup 1\n")
    assert "cannot reach" in run_failing(capsys, 3, "restore", str(wrong), *unreachable)
    assert [path.name for path in tmp_path.iterdir()] == ["wrong"]


def test_restore_is_exempt_from_request_body_limit(agent, capsys, tmp_path):
    path = tmp_path / "backup"
    values = {str(number): "x" * 100_000 for number in range(45)}
    for part in range(3):
        batch = {key: text for key, text in values.items() if int(key) % 3 == part}
        assert http_request(agent, "PUT", "/v1/maps/large", json.dumps(batch))[0] == 200
    run_reporting(capsys, "backup", str(path))
    assert path.stat().st_size > MAX_BODY_BYTES
    assert http_request(agent, "DELETE", "/v1/maps/large/1")[0] == 200
    assert "1 deleted" in run_reporting(capsys, "restore", "--undelete", str(path))
    assert http_request(agent, "GET", "/v1/maps/large")[2] == {"value": values}


def test_restore_route_rejects_invalid_requests(agent):
    assert http_request(agent, "POST", "/v1/restore", b"text")[0] == 422
    assert http_request(agent, "POST", "/v1/restore?undelete=1", b"text")[0] == 400
    assert (
        http_request(agent, "POST", "/v1/restore", b"x" * 999, {"Origin": "http://x.test"})[0]
        == 403
    )
    assert http_request(agent, "GET", "/v1/restore")[0] == 405


def test_restore_route_refuses_a_wrong_header_before_the_upload_ends(agent):
    with open("/dev/zero", "rb") as endless, pytest.raises(AgentProblemError, match="no backup"):
        agent.client.upload(endless, "v1", "restore")


@pytest.mark.parametrize("framing", ["length", "chunked", "close", "length of the fragment"])
def test_truncated_backup_never_replaces_the_file(agent, capsys, tmp_path, framing):
    path = tmp_path / "backup"
    run_reporting(capsys, "backup", str(path))
    good = path.read_bytes()
    for size in (0, 17, len(good) - 1, len(good)):
        head, end = {
            "length": (b"Content-Length: %d\r\n\r\n" % len(good), b""),
            "chunked": (b"Transfer-Encoding: chunked\r\n\r\n%x\r\n" % len(good), b"\r\n0\r\n\r\n"),
            "close": (b"Connection: close\r\n\r\n", b""),
            "length of the fragment": (b"Content-Length: %d\r\n\r\n" % size, b""),
        }[framing]
        is_complete = size == len(good)
        response = b"HTTP/1.1 200 OK\r\n" + head + good[:size] + (end if is_complete else b"")
        with socket.create_server(("127.0.0.1", 0)) as proxy:
            thread = serve_once(proxy, response)
            assert (run("backup", str(path), "--agent", url(proxy)) == 0) == is_complete
            thread.join()
        assert [each.read_bytes() for each in tmp_path.iterdir()] == [good]


def test_restore_route_rejects_an_unknown_parameter(agent, capsys, tmp_path):
    path = tmp_path / "backup"
    http_request(agent, "PUT", "/v1/maps/prices", '{"tea": 1}')
    run_reporting(capsys, "backup", str(path))
    http_request(agent, "PUT", "/v1/maps/prices", '{"tea": 2}')
    target = "/v1/restore?overwrite=true&name=stock"
    status, _, problem = http_request(agent, "POST", target, path.read_bytes())
    assert status == 400
    assert "'name'" in problem["detail"]
    assert http_request(agent, "GET", "/v1/maps/prices")[2] == {"value": {"tea": 2}}


def test_aborted_restore_upload_changes_nothing(agent):
    before = http_request(agent, "GET", "/v1/digest")[2]
    connection = http.client.HTTPConnection(agent.http.removeprefix("http://"), timeout=10)
    connection.putrequest("POST", "/v1/restore")
    connection.putheader("Content-Length", "1000")
    connection.endheaders(b"coterie backup 1\n")
    connection.close()
    assert http_request(agent, "GET", "/v1/digest")[2] == before


def test_interrupted_backup_download_raises():
    cluster = Cluster(["solo"])
    try:
        (solo,) = cluster.agents
        solo.start(join=[])
        until(solo.is_ready)
        # Store more data than the socket buffers on both sides can hold.
        for part in range(5):
            values = {f"{part} {number}": "x" * 100_000 for number in range(35)}
            assert http_request(solo, "PUT", "/v1/maps/large", json.dumps(values))[0] == 200
        blocks = Client(solo.http, timeout=20).download("v1", "backup")
        next(blocks)
        os.kill(solo.pid, signal.SIGKILL)
        with pytest.raises(AgentUnreachableError, match=r"cut off|reset"):
            list(blocks)
    finally:
        cluster.close(keep_logs=False)


def test_restore_outputs_the_counts_only_on_request(agent, capsys, tmp_path):
    path = str(tmp_path / "backup")
    for name in ("first", "second", "third"):
        run_ok(capsys, "set", "add", name, "x")
    run_reporting(capsys, "backup", path)
    command = ["restore", path, "--only", "first", "--only", "second", "-o", "json"]
    assert json.loads(run_reporting(capsys, *command)) == {"undeleted": 0}
    assert json.loads(run_reporting(capsys, *command, "--report"))["kept"] == 2
    with open(path, "rb") as file:
        assert agent.client.upload(file, "v1", "restore") == {"undeleted": 0}
