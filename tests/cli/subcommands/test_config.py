"""Tests for `coterie config`, which inspects an agent's settings without starting the agent."""

import json
import os
from dataclasses import fields
from pathlib import Path

import pytest

from coterie.cli.command import main
from coterie.node import Config
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.configuration.loading import ENVIRONMENT
from coterie.node.configuration.settings import OPTIONS, Syntax
from coterie.node.storage.disk import Disk
from tests.agent.access.certificates import make_ca, make_cert
from tests.manual import blocks


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a settings file in the working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secret").write_text(new_secret())
    (tmp_path / "secret").chmod(0o600)
    file = tmp_path / "agent.toml"
    file.write_text('bind = "127.0.0.1:0"\nprofile = "wan"\nsecret_file = "secret"\n')
    monkeypatch.setenv("COTERIE_DATA_DIR", ":memory:")
    return file


@pytest.mark.parametrize("command", [["agent"], ["config", "check"]])
def test_agent_refuses_to_guess_its_storage(command, tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("COTERIE_DATA_DIR")
    before = sorted(tmp_path.iterdir())
    assert main(command) == 2
    assert "--data-dir DIR, or --data-dir :memory:" in capsys.readouterr().err
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.parametrize(
    "choice", ["--data-dir :memory:", "--data-dir data", "--dev", "--observer", "--config m.toml"]
)
def test_each_choice_of_storage_is_enough(choice, tmp_path, monkeypatch):
    monkeypatch.delenv("COTERIE_DATA_DIR")
    (tmp_path / "m.toml").write_text('data_dir = ":memory:"')
    assert main(["config", "check", *choice.split()]) == 0
    assert Config.load("m.toml").data_dir is None


def test_show_prints_each_setting_with_its_source(
    settings: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COTERIE_PROFILE", "local")
    monkeypatch.setenv("COTERIE_CLUSTER", "shop")
    flags = ["--config", str(settings), "--cluster", "shop-2", "--tag", "role=db"]
    assert main(["config", "show", "-o", "json", *flags]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert shown["bind"] == {"value": "127.0.0.1:0", "from": str(settings)}
    assert shown["profile"] == {"value": "local", "from": "environment"}
    assert shown["cluster"] == {"value": "shop-2", "from": "options"}
    assert shown["tags"] == {"value": {"role": "db"}, "from": "options"}
    assert shown["http"] == {"value": "127.0.0.1:7848", "from": "default"}
    assert main(["config", "show", *flags]) == 0
    assert settings.with_name("secret").read_text() not in capsys.readouterr().out


def test_sample_in_the_guide_passes_the_check(settings, tmp_path, capsys):
    (sample,) = (text for where, text in blocks("toml") if "guide/agents.md" in where)
    (tmp_path / "log" / "coterie").mkdir(parents=True)
    settings.write_text(sample.replace('"/var/', f'"{tmp_path}/'))
    assert main(["config", "check", "--config", str(settings)]) == 0
    assert capsys.readouterr() == ("the settings are valid\n", "")
    config = Config.load(settings, {})
    assert config.tags == {"role": "web", "zone": "eu-1"}
    assert list(config.services) == ["orders"]


SAMPLE_VALUES = {
    "bootstrap": "false",
    "any_local_user": "true",
    **dict.fromkeys(("name", "cluster", "application", "data_dir", "audit"), "sample"),
    **dict.fromkeys(("http_cert", "http_key", "http_client_ca", "http_tokens"), "sample"),
    **dict.fromkeys(
        ("bind", "advertise", "join", "http", "health", "dns", "consul"), "127.0.0.1:9"
    ),
    **dict.fromkeys(("tags", "on_query", "on_event"), "load=uptime"),
    **dict.fromkeys(("secret", "disk_key"), "secret"),
    **dict.fromkeys(("traces", "fault_injection", "observer", "keep_rights"), "true"),
    "log_format": "json",
    "profile": "wan",
    "ports": "21000-21015",
}
"""A valid value other than the default, for each setting that is not a number."""


def assert_setting_changes(
    name: str, flags: list[str], source: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Assert that `config show` reports a non-default value of `name` that comes from `source`."""
    if name in ("http_key", "http_client_ca"):
        flags = [*flags, "--http-cert", "sample"]
    if name == "keep_rights":
        flags = [*flags, "--data-dir", "sample"]
    if name == "ports":
        flags = [*flags, "--application", "sample"]
    assert main(["config", "show", "-o", "json", *flags]) == 0
    shown = json.loads(capsys.readouterr().out)[name]
    assert shown["from"] == source
    assert shown["value"] not in (getattr(Config(), name), [])


@pytest.mark.parametrize("name", [name for name, option in OPTIONS.items() if option.has_flag])
def test_every_flag_changes_its_setting(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    option = OPTIONS[name]
    assert option.summary, "the flag needs a help text"
    flag = option.flag or f"--{name.replace('_', '-')}"
    if option.syntax is Syntax.SECRET:
        flag += "-file"
    arguments = [] if option.syntax is Syntax.SWITCH else [SAMPLE_VALUES.get(name, "7")]
    assert_setting_changes(name, [flag, *arguments], "options", capsys)


@pytest.mark.parametrize("variable", ENVIRONMENT)
def test_every_variable_changes_its_setting(
    variable: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    name = variable.removeprefix("COTERIE_").removesuffix("_FILE").lower()
    monkeypatch.setenv(variable, SAMPLE_VALUES.get(name, "7"))
    assert_setting_changes(name, [], "environment", capsys)


def test_only_known_settings_opt_out_of_flags_and_variables() -> None:
    names = {field.name for field in fields(Config)}
    assert OPTIONS.keys() == names
    file_only = {"services", "checks", "horizon_events"}
    no_flag = {"horizon", "max_key", "max_value", "memory_limit", "disk_limit"}
    no_variable = {"tags", "on_query", "on_event", "fault_injection"}
    assert {name for name in names if not OPTIONS[name].has_flag} == file_only | no_flag
    assert names - {*ENVIRONMENT.values()} == file_only | no_variable


def test_check_accepts_valid_settings(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", "--config", str(settings)]) == 0
    assert capsys.readouterr().out == "the settings are valid\n"


def test_check_exits_with_1_on_warnings(
    settings: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("PORT", "PORT_7847_UDP", "SERVICE_HOST", "SERVICE_PORT_HTTP", "JOIN_SERVICE_HOST"):
        # Kubernetes sets these variables for a service named coterie.
        monkeypatch.setenv(f"COTERIE_{name}", "10.0.0.1")
    check = ["config", "check", "--config", str(settings)]
    assert main(check) == 0
    assert capsys.readouterr().err == ""
    for typo, hint in (
        ("SEEDS", "use COTERIE_JOIN"),
        ("JION", "use COTERIE_JOIN"),
        ("BNID", "use COTERIE_BIND"),
        ("TAG", "use --config FILE"),
        ("TAGS", "use --config FILE"),
    ):
        with monkeypatch.context() as patch:
            patch.setenv(f"COTERIE_{typo}", "x")
            assert main(check) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith(f"coterie: COTERIE_{typo} is not a setting")
        assert hint in line
    settings.with_name("secret").chmod(0o644)
    assert main(check) == 1
    assert "secret can be read by every user" in capsys.readouterr().err
    settings.with_name("secret").chmod(0o600)
    settings.with_name("secret").write_text("a secret of ours")
    assert main(check) == 1
    assert "passphrase" in capsys.readouterr().err


def test_check_exits_with_1_on_expired_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = make_cert(make_ca(tmp_path), "old", days=-1)
    flags = ["--http-cert", str(old.cert), "--http-key", str(old.key)]
    assert main(["config", "check", *flags]) == 1
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert f"coterie: http_cert: the certificate in {old.cert} expired on" in err


def test_disk_key_is_validated_but_never_printed(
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


def test_check_exits_with_1_on_unwritable_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    check = ["config", "check", "--data-dir", str(tmp_path), "--audit", str(tmp_path / "audit.log")]
    assert main(check) == 0
    capsys.readouterr()
    # Fake the permission check, because root can write anywhere.
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK)
    assert main(check) == 1
    lines = capsys.readouterr().err.splitlines()
    for setting, line in zip(("data_dir", "audit"), lines, strict=True):
        assert f"{setting}: the current user cannot write to {tmp_path}, which belongs to" in line


@pytest.mark.parametrize(
    ("options", "code", "expected"),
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
def test_check_names_the_invalid_setting(
    options: list[str], code: int, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "check", *options]) == code
    captured = capsys.readouterr()
    assert (captured.out, captured.err.count("\n")) == ("", 1)
    assert expected in captured.err
