"""`coterie config`: the settings that an agent would have, without starting one."""

import json
import os
from pathlib import Path

import pytest

from coterie.cli.command import main
from coterie.node.key_derivation import new_secret
from coterie.node.storage.disk import Disk
from tests.agent.certificates import authority, signed


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file with settings, beside which the command runs."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secret").write_text(new_secret())
    (tmp_path / "secret").chmod(0o600)
    file = tmp_path / "agent.toml"
    file.write_text('bind = "127.0.0.1:0"\nprofile = "wan"\nsecret_file = "secret"\n')
    return file


def test_each_setting_is_shown_with_its_source(
    settings: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COTERIE_PROFILE", "local")
    monkeypatch.setenv("COTERIE_CLUSTER", "shop")
    given = ["--config", str(settings), "--cluster", "shop-2", "--tag", "role=db"]
    assert main(["config", "show", "-o", "json", *given]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert shown["bind"] == {"value": "127.0.0.1:0", "from": str(settings)}
    assert shown["profile"] == {"value": "local", "from": "environment"}
    assert shown["cluster"] == {"value": "shop-2", "from": "options"}
    assert shown["tags"] == {"value": {"role": "db"}, "from": "options"}
    assert shown["http"] == {"value": "127.0.0.1:7848", "from": "default"}
    assert main(["config", "show", *given]) == 0
    assert settings.with_name("secret").read_text() not in capsys.readouterr().out


def test_good_settings_pass(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", "--config", str(settings)]) == 0
    assert capsys.readouterr().out == "the settings are good\n"


def test_what_an_agent_would_warn_of_is_1(
    settings: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("PORT", "PORT_7847_UDP", "SERVICE_HOST", "SERVICE_PORT_HTTP", "JOIN_SERVICE_HOST"):
        monkeypatch.setenv(f"COTERIE_{name}", "10.0.0.1")  # as Kubernetes does
    check = ["config", "check", "--config", str(settings)]
    assert main(check) == 0
    assert capsys.readouterr().err == ""
    for wrong, meant in (
        ("DATADIR", "did you mean COTERIE_DATA_DIR?"),
        ("JION", "did you mean COTERIE_JOIN?"),
        ("BNID", "did you mean COTERIE_BIND?"),
        ("TAG", "'tags' has no variable"),
        ("TAGS", "'tags' has no variable"),
    ):
        with monkeypatch.context() as patch:
            patch.setenv(f"COTERIE_{wrong}", "x")
            assert main(check) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith(f"coterie: COTERIE_{wrong} is no setting")
        assert meant in line
    settings.with_name("secret").chmod(0o644)
    assert main(check) == 1
    assert "secret can be read by every user" in capsys.readouterr().err
    settings.with_name("secret").chmod(0o600)
    settings.with_name("secret").write_text("a secret of ours")
    assert main(check) == 1
    assert "passphrase" in capsys.readouterr().err


def test_an_expired_certificate_is_1(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = signed(authority(tmp_path), "old", days=-1)
    given = ["--http-cert", str(old.cert), "--http-key", str(old.key)]
    assert main(["config", "check", *given]) == 1
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert f"coterie: http_cert: the certificate in {old.cert} has expired on" in err


def test_a_disk_key_is_checked_and_not_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "key").write_text("between us")
    (tmp_path / "key").chmod(0o600)
    options = ["--data-dir", str(tmp_path), "--disk-key-file", str(tmp_path / "key")]
    assert main(["config", "show", *options]) == 0
    assert "between us" not in capsys.readouterr().out
    assert main(["config", "check", *options]) == 1
    assert "a disk key is a passphrase" in capsys.readouterr().err
    Disk(tmp_path, [b"another"]).close()
    assert main(["config", "check", *options]) == 2
    assert "disk_key: the data directory" in capsys.readouterr().err


def test_what_this_user_may_not_write_to_is_1(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    check = ["config", "check", "--data-dir", str(tmp_path), "--audit", str(tmp_path / "audit.log")]
    assert main(check) == 0
    capsys.readouterr()
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK)  # root may do all
    assert main(check) == 1
    lines = capsys.readouterr().err.splitlines()
    for setting, line in zip(("data_dir", "audit"), lines, strict=True):
        assert f"{setting}: this user may not write to {tmp_path}, which belongs to" in line


@pytest.mark.parametrize(
    ("options", "code", "named"),
    [
        (["--profile", "moon"], 2, "profile"),
        (["--http-cert", "no-such.pem"], 2, "no-such.pem"),
        (["--http-tokens", "no-such-tokens"], 2, "no-such-tokens"),
        (["--data-dir", __file__], 2, "is not a directory"),
        (["--data-dir", f"{__file__}/data"], 2, "is not a directory"),
        (["--on-query", "load=no-such-command"], 1, "no-such-command"),
        (["--config", "no-such.toml"], 2, "no-such.toml"),
        (["--join", "file:///no-such-members"], 1, "no-such-members"),
        (["--secret-file", new_secret()], 2, "this is a secret, not a file"),
    ],
)
def test_what_an_agent_would_refuse_is_named(
    options: list[str], code: int, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "check", *options]) == code
    captured = capsys.readouterr()
    assert (captured.out, captured.err.count("\n")) == ("", 1)
    assert named in captured.err
