"""Restores of sessions and cached objects, after a reboot and from unauthenticated backups."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from coterie.agent import attach
from coterie.agent.access.tokens import generate_token
from coterie.node import BlockingNode, Config
from coterie.node.configuration.key_derivation import new_secret
from tests.cli.running import run, run_failing, run_reporting
from tests.node.workers import clean_up
from tests.waiting import until

SESSIONS = {"ann": b"pickled", "bob": b"pickled too"}

SITE = """
import sys
from coterie import BlockingNode, Config
from coterie.agent import attach

with BlockingNode(Config.local(sys.argv[1], data_dir=sys.argv[2], disk_key=sys.argv[3])) as node:
    attach(node)
    cache = node.map("cachelib")
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


@contextmanager
def site(*arguments):
    """Run a process of an application, and yield a function that evaluates expressions in it."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", SITE, *arguments], **pipes) as process:

        def evaluate(expression):
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield evaluate


@pytest.fixture
def foreign_backup(application, tmp_path):
    with BlockingNode(Config.local(application)) as lost:
        lost.map("cachelib").update(SESSIONS)
        lost.sharded("django cache").put("page", b"pickled", timeout=30)
        lost.map("prices")["tea"] = 1
        lost.backup(tmp_path / "backup")
    clean_up(application)
    return str(tmp_path / "backup")


def test_backup_from_before_a_reboot_restores_cached_objects(application, capsys, tmp_path):
    arguments, path = (application, tmp_path / "data", new_secret()), str(tmp_path / "backup")
    with site(*arguments) as evaluate:
        evaluate(f"cache.update({SESSIONS})")
        run_reporting(capsys, "--application", application, "backup", path)
    clean_up(application)
    with site(*arguments) as evaluate:
        evaluate("cache.clear()")
        assert evaluate("len(cache)") == "0"
        run_reporting(capsys, "--application", application, "restore", path, "--undelete")
        assert evaluate(f"cache.value == {SESSIONS}") == "True"


@pytest.mark.parametrize("flags", [[], ["--overwrite", "--take-rights"]])
def test_incomplete_restore_names_the_flags_that_complete_it(
    application, capsys, foreign_backup, flags
):
    command = ["--application", application, "restore", foreign_backup, *flags]
    with BlockingNode(Config.local(application)) as node:
        attach(node)
        assert run(*command, "--dry-run") == 0
        assert "repeat the restore with --trust\n" in capsys.readouterr().out
        assert run(*command) == 4
        summary, error = capsys.readouterr().err.splitlines()
        assert summary == (
            "the backup holds 4 entries: 1 added, 0 changed, 0 kept, 0 removed, 3 skipped"
        )
        assert (node.map("prices").value, node.map("cachelib").value) == ({"tea": 1}, {})
        run_reporting(capsys, *command, *error.partition("repeat the restore with ")[2].split())
        assert node.map("cachelib").value == SESSIONS
        assert node.sharded("django cache").get("page") == b"pickled"


@pytest.mark.parametrize("transport", ["tcp", "unix"])
def test_trust_is_refused_at_other_addresses_of_an_application(
    application, capsys, foreign_backup, port, tmp_path, transport
):
    address = f"127.0.0.1:{port}" if transport == "tcp" else f"unix:{tmp_path}/api"
    secret, token = generate_token("admin", "", "")
    (tmp_path / "token").write_text(secret)
    (tmp_path / "tokens").write_text(token.line())
    with BlockingNode(Config.local(application)) as node:
        attach(node, http=address, http_tokens=tmp_path / "tokens")
        options = ["--agent", address, "--token-file", str(tmp_path / "token")]
        error = run_failing(capsys, 4, "restore", foreign_backup, "--trust", *options)
        assert "only the private socket of an application accepts --trust" in error
        assert node.names() == {}


def test_trust_is_refused_on_the_socket_of_an_agent(application, capsys, foreign_backup, tmp_path):
    address = f"unix:{tmp_path}/api"
    command = [sys.executable, "-m", "coterie", "agent", "--application", application]
    with subprocess.Popen([*command, "--http", address, "--data-dir", ":memory:"]) as agent:
        try:
            until(lambda: run("info", "--agent", address) == 0)
            error = run_failing(capsys, 4, "restore", foreign_backup, "--trust", "--agent", address)
            assert "only the private socket of an application accepts --trust" in error
        finally:
            agent.terminate()
