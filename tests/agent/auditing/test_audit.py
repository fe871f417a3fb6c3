"""Tests for the audit log: the hash chain, the salts, and the records that requests produce."""

import gzip
import json
import os
import resource
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from starlette.responses import Response
from starlette.routing import Route

from coterie.agent.access.tokens import Token
from coterie.agent.auditing.hash_chain import ChainFile, encode_record
from coterie.agent.auditing.inspection import latest_records, verify_logs
from coterie.agent.auditing.log import AuditLog, get_audit_log

# Importing this module registers the `keys` path converter.
from coterie.agent.http.requests import routing  # noqa: F401
from coterie.agent.http.requests.routing import PEER_UID_KEY, TOKEN_KEY, Router
from coterie.agent.server.auditing import AuditMiddleware
from coterie.node.errors import StartError
from tests.cli.running import run, run_failing, run_ok


@pytest.fixture
def path(tmp_path):
    return tmp_path / "audit.log"


@contextmanager
def open_audit(path):
    audit = AuditLog(path)
    try:
        yield audit
    finally:
        audit.close()


async def put(audit, name, key=None, operation="put"):
    await audit.record("token ops", "http", operation, "map", name, key, result="200")


def lines(path):
    return path.read_bytes().splitlines(keepends=True)


# Hash chain

STEPS = st.sampled_from(["write", "crash", "rename", "truncate"])


@settings(deadline=None)
@given(steps=st.lists(st.tuples(STEPS, st.integers(1, 60)), max_size=12))
def test_chain_survives_crashes_and_rotation(steps):
    with tempfile.TemporaryDirectory() as directory, mock.patch("os.fsync"):
        path, files, written = Path(directory, "log"), [], 0
        log = ChainFile(path)
        try:
            for step, number in steps:
                if step == "write":
                    log.append([{"who": "ann\n"}] * number)
                    written += number
                elif step == "crash":
                    partial_line = encode_record({"who": "ann"}, log.last)[0][:number]
                    with path.open("ab") as file:
                        file.write(b"" if path.read_bytes()[-1:] in (b"", b"\n") else b"\n")
                        file.write(partial_line)
                    last = log.last
                    log.close()
                    log = ChainFile(path)
                    log.resume_after(last)
                else:
                    files.append(path.with_name(f"log.{len(files)}"))
                    if step == "rename":
                        path.rename(files[-1])
                    else:
                        # Imitate logrotate's `copytruncate`.
                        files[-1].write_bytes(path.read_bytes())
                        os.truncate(path, 0)
                    path.touch()
            log.append([{}])
        finally:
            log.close()
        found = verify_logs([*files, path])
        assert (found.broken, found.last) == ("", written + 1)


@given(data=st.data())
def test_any_tampering_with_a_record_is_detected(data):
    with tempfile.TemporaryDirectory() as directory, mock.patch("os.fsync"):
        path = Path(directory, "log")
        log = ChainFile(path)
        log.append([{"who": "ann", "do": "put"}] * 6)
        log.close()
        before = lines(path)
        at = data.draw(st.integers(0, 4))
        match data.draw(st.sampled_from(["byte", "remove", "double", "swap"])):
            case "byte":
                line = bytearray(before[at])
                line[data.draw(st.integers(0, len(line) - 2))] ^= data.draw(st.integers(1, 127))
                after = [*before[:at], bytes(line), *before[at + 1 :]]
            case "remove":
                after = [*before[:at], *before[at + 1 :]]
            case "double":
                after = [*before[:at], before[at], *before[at:]]
            case _:
                after = [*before[:at], before[at + 1], before[at], *before[at + 2 :]]
        path.write_bytes(b"".join(after))
        found = verify_logs([path])
        assert found.last <= at + 1
        assert f"{path}, line " in found.broken


def test_verify_reports_first_invalid_record(path, capsys):
    with open_audit(path) as audit:
        for name in "abc":
            trio.run(put, audit, name)
    digest = verify_logs([path]).hash
    assert f"records 1 to 3 are intact\nthe hash of the last record is {digest}" in run_ok(
        capsys, "audit", "verify", str(path), "--expect", digest
    )
    good = path.read_bytes()
    path.write_bytes(good.replace(b"ops", b"eve", 2).replace(b"eve", b"ops", 1))
    assert run("audit", "verify", str(path)) == 1
    assert f"{path}, line 2: record 2 was modified" in capsys.readouterr().out
    path.write_bytes(good)
    assert run("audit", "verify", str(path), "--expect", "0" * 64) == 1
    gzipped = path.with_name("audit.log.1.gz")
    gzipped.write_bytes(gzip.compress(good))
    path.write_bytes(b"")
    assert run_ok(capsys, "audit", "verify", str(gzipped), str(path)).startswith("records 1 to 3")


def test_commands_accept_shell_glob_of_rotated_logs(path, capsys):
    """A shell expands ``audit.log*`` to the newest log, then the older logs, then the salts."""
    with open_audit(path) as audit:
        for older in ("audit.log.2.gz", "audit.log.1"):
            trio.run(put, audit, "carts")
            path.rename(path.with_name(older))
        trio.run(put, audit, "carts")
        gzipped = path.with_name("audit.log.2.gz")
        gzipped.write_bytes(gzip.compress(gzipped.read_bytes()))
        files = sorted(map(str, path.parent.iterdir()))
        assert files[0] == str(path)
        assert f"{path}.salts-wal" in files
        assert run("audit", "verify", *files) == 0
        out, err = capsys.readouterr()
        assert out.startswith("records 1 to 3 are intact\n")
        assert err == ""
        assert run_ok(capsys, "audit", "show", *files, "--name", "carts").count("put map") == 3
        records = run_ok(capsys, "audit", "export", *files).splitlines()
        assert [json.loads(record)["n"] for record in records] == [1, 2, 3]
    path.unlink()
    path.with_name("audit.log.1").unlink()
    assert verify_logs([gzipped, Path(f"{path}.salts")]).broken.endswith("up to 3 are missing")


def test_truncation_is_detected_while_salt_database_exists(path, caplog):
    with open_audit(path) as audit:
        for name in "abc":
            trio.run(put, audit, name)
    path.write_bytes(b"".join(lines(path)[:-1]))
    assert "the records up to 3 are missing" in verify_logs([path]).broken
    with open_audit(path) as audit:
        trio.run(put, audit, "d")
    assert "is missing its last 1 records" in caplog.text
    assert "record 4 follows record 2" in verify_logs([path]).broken
    path.write_bytes(b"".join(lines(path)[:-2]))
    path.with_name("audit.log.salts").unlink()
    found = verify_logs([path])
    assert found.broken == ""
    assert "truncation of the log cannot be detected" in found.unknown[0]


def test_rewritten_chain_does_not_match_checkpoint(path):
    with open_audit(path) as audit:
        trio.run(put, audit, "a")
    path.unlink()
    log = ChainFile(path)
    log.append([{"who": "eve"}])
    log.close()
    assert "differs from the agent's checkpoint" in verify_logs([path]).broken


# Salted names and keys


async def test_names_and_keys_are_searchable_until_erased(path):
    with open_audit(path) as audit:
        for name, key in (("carts", "ann"), ("carts", "bob"), ("users", "ann")):
            await put(audit, name, key)
        await put(audit, "carts", operation="delete")

        def numbers(name, key=None):
            return [record["n"] for record in latest_records([path], name, key, 100)]

        assert (numbers("carts"), numbers("carts", "ann")) == ([1, 2, 4], [1, 4])
        await audit.forget("carts", "ann")
        await put(audit, "carts", "ann", operation="erase")
        assert (numbers("carts", "ann"), numbers("carts", "bob")) == ([4], [2, 4])
        await audit.forget("carts")
        with pytest.raises(LookupError, match="'carts'"):
            numbers("carts")
        assert numbers("users", "ann") == [3]
        await audit.forget("us", prefix=True, names=["users", "others"])
        with pytest.raises(LookupError, match="'users'"):
            numbers("users")
    assert verify_logs([path]).broken == ""
    for file in path.parent.iterdir():
        assert not any(text in file.read_bytes() for text in (b"carts", b"users", b"ann", b"bob"))


async def test_salt_of_unknown_purpose_is_deleted_by_a_prefix_erasure(path):
    with open_audit(path) as audit:
        # Release 0.9.0 stored a salt without its purpose.
        audit._salts.hash("old")
        for name in ("old", "new"):
            await audit.record("local", "http", "broadcast", "", name, result="200", is_data=False)
        await audit.forget("tmp/", prefix=True)
    assert len(latest_records([path], "new", None, 9)) == 1
    with pytest.raises(LookupError):
        latest_records([path], "old", None, 9)


async def test_erasure_of_an_integer_element_deletes_its_salt(path):
    with open_audit(path) as audit:
        await put(audit, "ids", "42")
        await audit.forget("ids", 42)
    assert latest_records([path], "ids", "42", 9) == []


async def test_same_name_has_different_hashes_in_different_logs(tmp_path):
    found = []
    for name in "ab":
        with open_audit(tmp_path / name) as audit:
            await put(audit, "carts", "carts")
        (line,) = lines(tmp_path / name)
        found += [json.loads(line)["name"], json.loads(line)["key"]]
    assert len(set(found)) == 4


# Failures


@contextmanager
def full_disk(size):
    """Simulate a full disk by limiting files to `size` bytes."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


async def test_changes_missed_on_full_disk_are_counted_and_logged(path, caplog):
    with open_audit(path) as audit:
        await put(audit, "a")
        with full_disk(path.stat().st_size + 100):
            for _ in range(3):
                await put(audit, "a")
        assert audit.missed == 3
        assert caplog.text.count("cannot write to the audit log") == 1
        await put(audit, "a")
    assert "3 changes were not recorded" in caplog.text
    assert json.loads(lines(path)[-1])["missed"] == 3
    assert verify_logs([path]).broken == ""


async def test_concurrent_changes_are_batched(path, monkeypatch):
    batches = []
    append = ChainFile.append
    monkeypatch.setattr(
        ChainFile,
        "append",
        lambda log, contents: (batches.append(len(contents)), append(log, contents)),
    )
    with open_audit(path) as audit:
        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(put, audit, f"{number}")
    assert sum(batches) == 50
    assert len(batches) <= 3
    assert verify_logs([path]).last == 50


def test_unusable_log_file_raises_start_error(path):
    with open_audit(path), pytest.raises(StartError, match="locked by another process"):
        AuditLog(path)
    path.write_text("name = 'web-1'\n")
    with pytest.raises(StartError, match="not an audit log"):
        get_audit_log(path)
    with pytest.raises(StartError, match="Not a directory"):
        get_audit_log(path / "audit.log")
    assert path.read_text() == "name = 'web-1'\n"


# Audited requests


async def respond(request):
    if "began" in request.scope:
        request.scope["began"].set()
        await trio.sleep_forever()
    return Response(status_code=int(request.query_params.get("status", "200")))


PATHS = """
    /v1/counters/{name} /v1/counters/{name}/reset /v1/sets/{name} /v1/maps/{name}/{key} /v1/tags
    /v1/services/{name}/{id}/checks/{check} /v1/members/join /v1/leave /v1/erase
    /v1/limits/{name}/{key} /v1/bounded/{name} /v1/ormaps/{name}/{path:keys} /healthz
""".split()


async def record_request(path, audit, method, target, body=b"", **scope):
    """Send a request through the audit middleware, and return the last record in the log."""
    routes = [
        Route(path, partial(respond), methods=["GET", "POST", "PUT", "DELETE"]) for path in PATHS
    ]
    app = AuditMiddleware(Router(routes), audit)
    url_path, _, query = target.partition("?")
    sent = []

    async def receive():
        return {"type": "http.request", "body": body}

    async def send(message):
        if message["type"] == "http.response.start":
            sent.append((message["status"], len(lines(path))))

    request = {"type": "http", "method": method, "path": url_path, "query_string": query.encode()}
    await app(request | {"headers": []} | scope, receive, send)
    return json.loads(lines(path)[-1])


@pytest.mark.parametrize(
    ("method", "target", "expected"),
    [
        ("POST", "/v1/counters/visits", "increment counter"),
        ("POST", "/v1/counters/reset/reset", "reset counter"),
        ("POST", "/v1/bounded/seats", "increment bounded"),
        ("DELETE", "/v1/ormaps/carts/ann/milk", "delete ormap"),
        ("DELETE", "/v1/sets/online", "remove set"),
        ("PUT", "/v1/maps/carts/ann?status=404", "put map"),
        ("PUT", "/v1/services/web/1/checks/http", "put checks service"),
        ("PUT", "/v1/tags", "put tag"),
        ("POST", "/v1/members/join", "join member"),
        ("POST", "/v1/leave", "leave"),
    ],
)
async def test_write_request_is_recorded(path, method, target, expected):
    with open_audit(path) as audit:
        record = await record_request(path, audit, method, target)
        parts = target.partition("?")[0].split("/")[3:]
        if parts and parts != ["join"]:
            assert latest_records([path], parts[0], None, 9) == [record]
    assert f"{record['do']} {record.get('type', '')}".strip() == expected
    assert (record["who"], record["via"]) == ("local", "http")
    assert record["result"] == ("404" if "404" in target else "200")
    assert ("key" in record) == (len(parts) > 1 and parts[1] != "reset")


async def test_record_identifies_token_or_unix_user(path):
    token = Token("ops", "write", "", b"")
    with open_audit(path) as audit:
        leave = "POST", "/v1/leave"
        assert (await record_request(path, audit, *leave, **{TOKEN_KEY: token}))[
            "who"
        ] == "token ops"
        root = await record_request(path, audit, *leave, state={PEER_UID_KEY: 0})
        assert root["who"] == "user root"
        unknown_user = await record_request(path, audit, *leave, state={PEER_UID_KEY: 54321})
        assert unknown_user["who"] == "user 54321"


async def test_erase_record_takes_name_and_key_from_request_body(path):
    with open_audit(path) as audit:
        await put(audit, "carts", "ann")
        for body in (
            b'{"name": "carts", "key": "ann"}',
            b'{"name": "carts", "key": 7}',
            b"[",
            b"[]",
        ):
            assert (await record_request(path, audit, "POST", "/v1/erase", body))["do"] == "erase"
        assert [record["n"] for record in latest_records([path], "carts", "ann", 9)] == [1, 2, 3]


async def test_reads_rate_limits_and_unknown_paths_are_not_recorded(path):
    with open_audit(path) as audit:
        await put(audit, "a")
        for method, target in (
            ("GET", "/v1/counters/visits"), ("POST", "/v1/limits/logins/ann"),
            ("POST", "/v1/nothing"), ("PUT", "/healthz"),
        ):  # fmt: skip
            assert (await record_request(path, audit, method, target))["n"] == 1


async def test_cancelled_request_is_recorded(path):
    began = trio.Event()
    with open_audit(path) as audit:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                partial(record_request, path, audit, "POST", "/v1/counters/visits", began=began)
            )
            await began.wait()
            nursery.cancel_scope.cancel()
    assert json.loads(lines(path)[-1])["result"] == "no answer"


# Command line


def test_show_and_export_print_records(path, capsys):
    with open_audit(path) as audit:
        trio.run(put, audit, "carts", "ann")
        trio.run(put, audit, "users", "ann")
    shown = run_ok(capsys, "audit", "show", str(path), "--name", "carts", "--key", "ann")
    assert shown.count("\n") == 2
    assert "token ops  put map" in shown
    assert "'x'" in run_failing(capsys, 4, "audit", "show", str(path), "--name", "x")
    run_failing(capsys, 2, "audit", "show", str(path), "--key", "x")
    assert run_ok(capsys, "audit", "export", str(path)) == path.read_text()
    table = run_ok(capsys, "audit", "export", str(path), "--format", "csv").splitlines()
    assert table[0].startswith("n,at,who,")
    assert [row.split(",")[2] for row in table[1:]] == ["token ops"] * 2


def test_verify_reports_corrupt_foreign_and_empty_files(path, capsys):
    gzipped = path.with_name("old.gz")
    gzipped.write_bytes(gzip.compress(b"x" * 1000)[:-12])
    assert f"cannot decompress '{gzipped}'" in run_failing(
        capsys, 4, "audit", "verify", str(gzipped)
    )
    path.write_text("name = 'web-1'\n")
    assert run("audit", "verify", str(path)) == 1
    assert "line 1: the file is not an audit log" in capsys.readouterr().out
    path.write_text("")
    assert run("audit", "verify", str(path)) == 0
    assert "no records yet" in capsys.readouterr().out


def test_show_mentions_rotated_files_if_the_agent_finds_nothing(monkeypatch, capsys):
    monkeypatch.setattr("coterie.cli.subcommands.audit.read", lambda *_, **__: {"records": []})
    assert run("audit", "show", "--name", "carts") == 0
    assert "rotated files" in capsys.readouterr().err
