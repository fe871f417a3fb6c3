"""An agent without `bind` does not start if it could reach none of its join addresses."""

import re
import subprocess
import sys

import pytest

from coterie.cli import default_bind
from tests.cli.running import run_failing, run_ok
from tests.namespaces import UNSHARE, networks, run_in_namespace

OWN = "10.0.0.5"
CHECK = "config", "check", "--data-dir", ":memory:"


@pytest.fixture(autouse=True)
def own_addresses(monkeypatch):
    monkeypatch.setattr(default_bind, "is_local", lambda host: host.startswith(("127.", OWN)))


@pytest.mark.parametrize(
    "flags",
    [
        "--join 10.0.0.1",
        "--join 10.0.0.1 --dev",
        "--join 10.0.0.1 unknown..invalid",
        f"--join {OWN} 127.0.1.1 10.0.0.1",
    ],
)
def test_settings_that_join_only_other_hosts_are_refused(capsys, flags):
    message = run_failing(capsys, 2, *CHECK, *flags.split())
    assert "--bind 0.0.0.0:7847 to the agent at 10.0.0.1" in message


@networks
@pytest.mark.needs_packages("starlette")
@pytest.mark.parametrize("storage", ["--dev", "--data-dir=data"])
def test_agent_that_joins_only_other_hosts_does_not_start(tmp_path, storage):
    agent = "agent", storage, "--http", f"unix:{tmp_path}/http", "--join", "10.0.0.1"
    command = [*UNSHARE, sys.executable, "-m", "coterie", *agent]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 2
    assert "--bind 0.0.0.0:7847 to the agent at 10.0.0.1" in result.stderr
    assert not (tmp_path / "data").exists()


def test_seed_file_with_an_ipv6_address_is_refused(capsys, tmp_path):
    (tmp_path / "seeds").write_text("[fd00::1]:7000\n", "utf-8")
    message = run_failing(capsys, 2, *CHECK, "--join", (tmp_path / "seeds").as_uri())
    assert "--bind [::]:7847 to this agent, and --bind [::]:7000" in message
    assert "--secret-file" in message


@pytest.mark.parametrize(
    "join", [["localhost"], [OWN], ["127.0.0.1:7857", "10.0.0.1"], ["unknown..invalid"]]
)
async def test_agent_that_may_join_its_own_host_is_accepted(join):
    await default_bind.require_reachable_seed(default_bind.Config(join=join))


def test_explicit_loopback_address_is_accepted(capsys, monkeypatch):
    monkeypatch.setenv("COTERIE_BIND", "127.0.0.1:7847")
    run_ok(capsys, *CHECK, "--join", "10.0.0.1")


@networks
def test_advised_addresses_join_two_hosts(capsys):
    message = run_failing(capsys, 2, *CHECK, "--join", "10.1.0.1:7000")
    own, seed = re.findall(r"--bind (\S+)", message)
    program = f"""
        from coterie import BlockingNode, Config

        seed = Config(name="a", bind={seed!r}, secret="s" * 40)
        own = Config(name="b", bind={own!r}, secret="s" * 40, join=["10.1.0.1:7000"])
        with BlockingNode(seed), BlockingNode(own) as node:
            print(len(node.members()))
    """
    assert run_in_namespace("address add 10.1.0.1/24 dev one", program) == 2
