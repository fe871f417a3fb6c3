"""Tests of services on real agent processes: failing checks, crashes, restarts and reloads."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from coterie.agent.client import Client
from tests.ports import reserve_ports
from tests.waiting import until

AN_HOUR_AGO = "import time; now = time.time_ns; time.time_ns = lambda: now() - 3600 * 10**9; "
RUN = "from coterie.cli.command import main; main()"


class Agent:
    """An agent process whose services are defined in its configuration file."""

    def __init__(self, directory: Path, name: str, stack: ExitStack) -> None:
        self.name, self.file, self.log = name, directory / f"{name}.toml", directory / f"{name}.log"
        self._stack = stack

    def configure(self, join: list[str], services: str) -> None:
        more = f'data_dir = "{self.file}.data"\nhide_services_after = 0\n'
        data = more if self.name == "c" else 'data_dir = ":memory:"\n'
        settings = f'name = "{self.name}"\nbind = "127.0.0.1:0"\nprofile = "local"\njoin = {join}\n'
        self.file.write_text(settings + data + services)

    def start(self, before: str = "") -> None:
        command = [sys.executable, "-P", "-c", before + RUN, "agent", "--config", str(self.file)]
        with self.log.open("wb") as stderr:
            self.process = subprocess.Popen([*command, "--http", "127.0.0.1:0"], stderr=stderr)
        self._stack.callback(self.process.wait)
        self._stack.callback(self.process.kill)
        until(lambda: "/readyz is 200" in self.log.read_text())
        log_fields = dict(
            word.split("=", 1) for word in self.log.read_text().split() if "=" in word
        )
        self.gossip, self.client = log_fields["gossip"], Client(log_fields["http"])
        self._stack.callback(self.client.close)

    def states(self, name: str) -> dict[str, str]:
        """Return the status of each instance of the service `name`, keyed by member."""
        found = self.client.get("v1", "services", name)["instances"]
        return {each["member"]: each["status"] for each in found}


@pytest.mark.long
def test_service_health_propagates_through_crash_restart_and_reload(tmp_path):
    with ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
            for port in reserve_ports(3)
        ]
        agents = [Agent(tmp_path, name, stack) for name in "abc"]
        a, b, c = agents
        for agent, server in zip(agents, servers, strict=True):
            port = server.getsockname()[1]
            check = f'check = {{ tcp = "127.0.0.1:{port}", interval = "1s" }}'
            services = f"[services.orders]\nport = {port}\n{check}\n"
            agent.configure([] if agent is a else [a.gossip], services)
            agent.start()
        all_passing = dict.fromkeys("abc", "passing")
        until(lambda: [agent.states("orders") for agent in agents] == [all_passing] * 3)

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
        # The service was removed from c's configuration.
        until(lambda: "c" not in a.states("orders"))
        c.client.request("DELETE", *path)
        until(lambda: a.states("carts") == {})

        a.configure([], "[services.mail]\nport = 25\n")
        os.kill(a.process.pid, signal.SIGHUP)
        until(lambda: c.states("mail") == {"a": "passing"})
        until(lambda: "a" not in c.states("orders"))

        a.client.request("DELETE", "v1", "services", "mail", "mail")
        until(lambda: c.states("mail") == {})
        # The service is still in the configuration, so a reload restores it.
        os.kill(a.process.pid, signal.SIGHUP)
        until(lambda: c.states("mail") == {"a": "passing"})
