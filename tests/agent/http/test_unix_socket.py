"""Tests for the Unix socket listener, where file permissions are the only access control."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from coterie.agent.access.tokens import generate_token
from coterie.agent.client import AgentProblemError, Client
from coterie.agent.process.listeners import listen_unix
from coterie.node import Config, ConfigError, StartError
from tests.agent.http.served import served


async def test_cli_and_curl_reach_agent_over_unix_socket(tmp_path):
    path = tmp_path / "coterie.sock"
    async with served(http=f"unix:{path}") as address:
        assert address == f"unix:{path}"

        def check():
            with Client(address) as client:
                client.request("PUT", "v1", "maps", "m", "x", body="1")
                assert client.get("v1", "status")["http"] == address
            line = [sys.executable, "-P", "-m", "coterie", "--agent", address, "map", "get", "m"]
            assert "x" in subprocess.run(line, capture_output=True, text=True, check=True).stdout
            line = ["curl", "-sS", "--unix-socket", path, "http://any.name/v1/maps/m/x"]
            assert subprocess.run(line, capture_output=True, check=True).stdout == b'{"value":1}'

        await trio.to_thread.run_sync(check)
    assert not path.exists()


async def test_unix_socket_needs_no_token_when_tcp_port_does(tmp_path):
    tokens, path = tmp_path / "tokens", tmp_path / "coterie.sock"
    tokens.write_text(generate_token("admin")[1].line())
    async with served(http=f"127.0.0.1:0,unix:{path}", http_tokens=tokens) as address:

        def check():
            with Client(f"unix:{path}") as client:
                assert client.get("v1", "status")["http"] == f"http://{address}"
            with Client(f"http://{address}") as client, pytest.raises(AgentProblemError):
                client.get("v1", "status")

        await trio.to_thread.run_sync(check)


@pytest.mark.parametrize(
    ("umask", "mode"), [(0o022, 0o640), (0o007, 0o660), (0o077, 0o600), (0, 0o660)]
)
def test_socket_permissions_follow_umask_and_exclude_others(tmp_path, umask, mode):
    path = tmp_path / "coterie.sock"
    before = os.umask(umask)
    try:
        with listen_unix(path):
            assert path.stat().st_mode & 0o777 == mode
    finally:
        assert os.umask(before) == umask


def test_only_stale_socket_is_replaced(tmp_path):
    path = tmp_path / "coterie.sock"
    line = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", f"unix:{path}"]
    with subprocess.Popen(line, stderr=subprocess.PIPE, text=True) as agent:
        assert f"http=unix:{path}\n" in next(line for line in agent.stderr if "ready:" in line)
        with pytest.raises(StartError, match="already in use"), listen_unix(path):
            pass
        agent.send_signal(signal.SIGKILL)
    assert path.is_socket()
    with listen_unix(path), socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
    path.write_text("a file")
    with pytest.raises(StartError, match="already in use"), listen_unix(path):
        pass
    assert path.read_text() == "a file"


def test_http_setting_accepts_one_address_and_one_socket():
    config = Config(http="[::1]:7, unix:/run/coterie.sock")
    assert str(config.http_address) == "[::1]:7"
    assert config.http_socket == Path("/run/coterie.sock")
    assert Config(http="unix:a b").http_address is None
    for text in ("unix:", "unix:a,unix:b", "127.0.0.1:1,127.0.0.1:2", ""):
        with pytest.raises(ConfigError, match=r"^http: "):
            Config(http=text)
    with pytest.raises(ConfigError, match="coterie token new"):
        Config(http="unix:a,0.0.0.0")
