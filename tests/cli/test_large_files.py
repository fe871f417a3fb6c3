"""A huge or endless file that is given by mistake is refused in one line that names the cause."""

import os

import pytest

from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import TokenFile
from coterie.node import ConfigError
from tests.agent.clusters import UNUSED_ADDRESS
from tests.cli.running import run


@pytest.fixture(params=["sparse", "/dev/zero"])
def huge(request, tmp_path):
    path = tmp_path / "state.db"
    if request.param == "sparse":
        path.touch(0o600)
        os.truncate(path, 2**36)
    else:
        path.symlink_to(request.param)
    return path


@pytest.mark.parametrize(
    "command",
    [
        "config check --config FILE",
        "config check --secret-file FILE",
        "keys add FILE",
        "members --token-file FILE",
        "members --ca FILE",
        "members --cert FILE",
        "audit verify FILE",
        "audit show FILE",
        "sim replay FILE",
        "sim sweep --seeds 0:1 --resume --out FILE",
        "render FILE OUT --once",
    ],
)
def test_command_refuses_a_huge_file(command, huge, capsys, monkeypatch):
    monkeypatch.setenv("COTERIE_AGENT", UNUSED_ADDRESS.removeprefix("http://"))
    paths = {"FILE": str(huge), "OUT": str(huge.with_name("out"))}
    assert run(*(paths.get(word, word) for word in command.split())) != 0
    (line,) = capsys.readouterr().err.splitlines()
    assert huge.name in line
    # A template must be a regular file.
    assert ("not found" if "render" in command and huge.is_symlink() else " bytes") in line


@pytest.mark.parametrize("load", [TokenFile, lambda path: Certificates(path, None, None)])
def test_agent_refuses_a_huge_file(load, huge):
    with pytest.raises(ConfigError, match="larger than 16,777,216 bytes"):
        load(huge)
