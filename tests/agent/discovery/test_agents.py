"""Services of real agents: checks that fail, agents that are killed, restarts, new settings."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from coterie.agent.client import Client
from tests.node.waiting import until

pytestmark = pytest.mark.slow

AN_HOUR_AGO = "import time; now = time.time_ns; time.time_ns = lambda: now() - 3600 * 10**9; "
RUN = "from coterie.cli.command import main; main()"


class Agent:
    """An agent with services in its settings."""

    def __init__(self, folder: Path, name: str, stack: ExitStack) -> None:
        self.name, self.file, self.log = name, folder / f"{name}.toml", folder / f"{name}.log"
        self._stack = stack

    def configure(self, join: list[str], services: str) -> None:
        more = f'data_dir = "{self.file}.data"\nhide_services_after = 0\n'
        data = more if self.name == "c" else ""
        settings = f'name = "{self.name}"\nbind = "127.0.0.1:0"\nprofile = "local"\njoin = {join}\n'
        self.file.write_text(settings + data + services)

    def start(self, before: str = "") -> None:
        command = [sys.executable, "-P", "-c", before + RUN, "agent", "--config", str(self.file)]
        with self.log.open("wb") as stderr:
            self.process = subprocess.Popen([*command, "--http", "127.0.0.1:0"], stderr=stderr)
        self._stack.callback(self.process.wait)
        self._stack.callback(self.process.kill)
        until(lambda: "/readyz is 200" in self.log.read_text())
        said = dict(word.split("=", 1) for word in self.log.read_text().split() if "=" in word)
        self.gossip, self.client = said["gossip"], Client(said["http"])
        self._stack.callback(self.client.close)

    def states(self, name: str) -> dict[str, str]:
        """The status of each instance of a service, by member."""
        found = self.client.get("v1", "services", name)["instances"]
        return {each["member"]: each["status"] for each in found}


@pytest.mark.long
def test_three_services_on_three_agents(tmp_path):
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in "abc"]
        agents = [Agent(tmp_path, name, stack) for name in "abc"]
        a, b, c = agents
        for agent, server in zip(agents, servers, strict=True):
            port = server.getsockname()[1]
            check = f'check = {{ tcp = "127.0.0.1:{port}", interval = "1s" }}'
            services = f"[services.orders]\nport = {port}\n{check}\n"
            agent.configure([] if agent is a else [a.gossip], services)
            agent.start()
        well = dict.fromkeys("abc", "passing")
        until(lambda: [agent.states("orders") for agent in agents] == [well] * 3)

        servers[0].close()
        until(lambda: [agent.states("orders")["a"] for agent in agents] == ["critical"] * 3)
        b.process.kill()
        until(lambda: a.states("orders") == {"a": "critical", "b": "critical", "c": "passing"})
        until(lambda: c.states("orders") == {"a": "critical", "c": "passing"})

        c.client.request("PUT", "v1", "services", "carts", "1", body='{"check": {"ttl": "1h"}}')
        report = '{"status": "passing", "output": ""}'
        path = "v1", "services", "carts", "1"
        c.client.request("PUT", *path, "checks", "service:1", body=report)
        until(lambda: a.states("carts") == {"c": "passing"})
        c.process.send_signal(signal.SIGTERM)
        c.process.wait()
        until(lambda: a.states("orders") == {"a": "critical", "b": "critical"})
        c.configure([a.gossip], "")
        c.start(AN_HOUR_AGO)
        until(lambda: a.states("carts") == {"c": "passing"})
        until(lambda: "c" not in a.states("orders"))  # it is in the settings no more
        c.client.request("DELETE", *path)
        until(lambda: a.states("carts") == {})

        a.configure([], "[services.mail]\nport = 25\n")
        os.kill(a.process.pid, signal.SIGHUP)
        until(lambda: c.states("mail") == {"a": "passing"})
        until(lambda: "a" not in c.states("orders"))

        a.client.request("DELETE", "v1", "services", "mail", "mail")
        until(lambda: c.states("mail") == {})
        os.kill(a.process.pid, signal.SIGHUP)  # the settings have it still
        until(lambda: c.states("mail") == {"a": "passing"})
