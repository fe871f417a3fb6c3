"""Tests for generating tokens and loading the token file, without leaking secrets."""

import os
import re
from unittest.mock import patch

import pytest

from coterie.agent.access.tokens import SCOPES, TokenFile, generate_token
from coterie.node import ConfigError
from tests.cli.running import run, run_failing
from tests.waiting import until


def test_token_is_found_by_its_secret(tmp_path):
    file = tmp_path / "tokens"
    created = [
        generate_token("admin"),
        generate_token("write", "shop/", "till 1"),
        generate_token("read", 'a"\\é', "é.\"'"),
    ]
    text = "# for the tills\n\n" + "".join(f"{token.line()}\n" for _, token in created)
    file.write_text(text, "utf-8")
    tokens = TokenFile(file)
    for secret, token in created:
        assert tokens.find(secret) == token
        assert secret not in text
    assert tokens.find(generate_token("admin")[0]) is None
    assert tokens.find("") is None
    assert tokens.find(created[0][1].digest.hex()) is None


def test_scope_includes_lower_scopes():
    assert [generate_token("write")[1].allows(scope) for scope in SCOPES] == [True, True, False]


def test_token_file_changes_apply_immediately(tmp_path, caplog):
    file = tmp_path / "tokens"
    (first, one), (second, two) = generate_token("read"), generate_token("read")
    file.write_text(one.line())
    tokens = TokenFile(file)
    assert tokens.find(second) is None
    with file.open("a") as end:
        end.write(f"\n{two.line()}\n")
    assert tokens.find(second) == two
    # By mistake, the first line is a secret instead of an entry.
    file.write_text(f"{second}\n{two.line()}\n")
    assert tokens.find(first) is None
    assert tokens.find(second) == two
    assert f"invalid token entry on line 1 of '{file}'" in caplog.text
    file.write_text("")
    assert tokens.find(second) == two
    assert tokens.has(two)
    # The file may have been in the middle of a rewrite, but it has stayed empty.
    until(lambda: tokens.find(second) is None)
    file.write_text(two.line())
    assert tokens.find(second) == two
    file.unlink()
    assert tokens.find(second) is None
    assert first not in caplog.text
    assert second not in caplog.text


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("", "contains no tokens"),
        ("coterie_secret", "expected NAME ="),
        ("coterie_secret = 1", "expected the fields scope"),
        ('a = { scope = "all", sha256 = "" }', "scope must be one of read, write, admin"),
        ('a = { scope = "read" }', "64 hexadecimal digits"),
        ('a = { scope = "admin", prefix = "x", sha256 = "" }', "prefix must be"),
        ('a = { scope = ["read"], sha256 = "" }', "scope must be one of"),
        ("\udcff", "not a text file"),
    ],
)
def test_invalid_token_file_is_rejected_at_startup(tmp_path, line, reason):
    file = tmp_path / "tokens"
    file.write_bytes(os.fsencode(line))
    with pytest.raises(ConfigError, match=f"^http_tokens: .*{reason}.*coterie token new") as caught:
        TokenFile(file)
    assert "coterie_secret" not in str(caught.value)
    with pytest.raises(ConfigError, match=r"cannot read .*No such file"):
        TokenFile(tmp_path / "absent")


def test_token_new_prints_entry_to_stdout_and_secret_to_stderr(tmp_path, capsys):
    assert run("token", "new", "--scope", "write", "--prefix", "shop/", "--name", "till") == 0
    line, stderr = capsys.readouterr()
    secret = stderr.split()[-1]
    assert re.fullmatch(
        r'till = \{ scope = "write", prefix = "shop/", sha256 = "\w{64}" \}\n', line
    )
    file = tmp_path / "tokens"
    file.write_text(line)
    assert TokenFile(file).find(secret).name == "till"
    assert "cannot have a prefix" in run_failing(
        capsys, 2, "token", "new", "--scope", "admin", "--prefix", "x"
    )


@pytest.mark.parametrize("rest", [b"new = {", b"# revoked", b"\xff\xff\xff"])
def test_last_token_is_revoked_unless_the_file_is_empty(tmp_path, rest):
    file = tmp_path / "tokens"
    secret, token = generate_token("read")
    file.write_text(token.line())
    tokens = TokenFile(file)
    file.write_bytes(rest)
    assert tokens.find(secret) is None


def test_failed_read_rejects_tokens_and_is_retried(tmp_path, caplog):
    file = tmp_path / "tokens"
    _, removed = generate_token("read")
    _, kept = generate_token("read")
    file.write_text(f"{removed.line()}\n{kept.line()}")
    tokens = TokenFile(file)
    file.write_text(kept.line())
    with patch("coterie.agent.access.tokens.read_text", side_effect=OSError("too many files")):
        assert not tokens.has(removed)
        assert not tokens.has(kept)
    assert caplog.text.count("too many files") == 1
    assert tokens.has(kept)
    assert not tokens.has(removed)
