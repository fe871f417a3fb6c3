"""Tests of common third-party clients, configured as in `docs/how-to/service-discovery.md`.

A service has one instance on each of three agents, and every client queries the first agent. The
clients share a single scenario because each takes seconds to start.
"""

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import consul
import pytest
import trio

from coterie.agent.consul.application import Application
from tests.agent.listeners import count_blocked_queries, discovery_agent, get
from tests.ports import reserve_port, reserve_ports
from tests.programs import need
from tests.waiting import eventually

PAGE = Path(__file__).parents[3] / "docs" / "how-to" / "service-discovery.md"
NAMES = "abc"
CONVERGENCE_TIMEOUT_SECONDS = 40.0
"""Maximum time for a client to see a change on a busy host. Traefik retries an unresponsive agent
after 5 s and then after 20 s.
"""

QUIET_PERIOD_SECONDS = 1.5
"""How long to observe a client to confirm that it sends no requests."""

A_DAY_AGO = """
import runpy, time
ns, seconds = time.time_ns, time.time
time.time_ns, time.time = lambda: ns() - 86400 * 10**9, lambda: seconds() - 86400
runpy.run_module("coterie.cli.child_agent", run_name="__main__", alter_sys=True)
"""
"""A program that starts an agent with its clock set back by a day."""


class Instance(BaseHTTPRequestHandler):
    """A service instance that responds with its own name."""

    def do_GET(self):
        healthy = self.path != "/health" or self.server.healthy
        text = (
            f'name{{name="{self.server.name}"}} 1\n' if "metrics" in self.path else self.server.name
        )
        self.send_response(200 if healthy else 500)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


class Host:
    """An agent and the service instance that runs next to it."""

    def __init__(self, number, port, join, directory):
        self.name, self.directory, self.join = NAMES[number], directory, join
        self.gossip, self.http, self.dns, self.consul = reserve_ports(4)
        self.server = ThreadingHTTPServer((f"127.0.0.{number + 1}", port), Instance)
        self.server.name, self.server.healthy = self.name, True
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.start()

    def start(self, *python_args):
        """Start the agent, optionally with different interpreter arguments."""
        ports = {"bind": self.gossip, "http": self.http, "dns": self.dns, "consul": self.consul}
        command = [sys.executable, "-P", *(python_args or ["-m", "coterie.cli.child_agent"])]
        command += ["--name", self.name, "--profile", "local", "--fault-injection"]
        command += ["--data-dir", str(self.directory / self.name)]
        for option, port in ports.items():
            command += [f"--{option}", f"127.0.0.1:{port}"]
        command += [word for port in self.join for word in ("--join", f"127.0.0.1:{port}")]
        with (self.directory / f"{self.name}.log").open("ab") as log:
            self.agent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def register(self):
        """Register the instance through the Consul API."""
        host, port = self.server.server_address
        check = {"HTTP": f"http://{host}:{port}/health", "Interval": "1s"}
        body = {"Name": "web", "ID": f"web:{self.name}/1", "Address": host, "Port": port}
        self.consul_request("agent/service/register", "PUT", body | {"Check": check})

    def consul_request(self, path, method="GET", body=None):
        """Send a request to the Consul API, retrying until it is available."""
        deadline = time.monotonic() + 30
        while (text := get(f"http://127.0.0.1:{self.consul}/v1/{path}", method, body)) is None:
            assert time.monotonic() < deadline, path
            time.sleep(0.05)
        return text

    def block(self, others):
        """Block all gossip traffic to and from `others`."""
        block = [f"127.0.0.1:{other.gossip}" for other in others]
        assert get(f"http://127.0.0.1:{self.http}/v1/faults", "PUT", {"block": block}) is not None

    def kill(self):
        """Kill the agent."""
        self.agent.kill()
        self.agent.communicate()


class Client:
    """A program that finds the instances of `web`."""

    def __init__(self, program, file="", *command):
        self.program, self.file, self.command = program, file, command

    def start(self, stack, host, directory):
        """Start the client with the documented configuration, rewritten to use free ports."""
        page = PAGE.read_text("utf-8")
        self.port = reserve_port()
        config = re.search(rf"^# {self.file}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)[1]
        host_port = host.server.server_address[1]
        for old, new in (
            (8500, host.consul),
            (8600, host.dns),
            (8080, self.port),
            (8000, host_port),
        ):
            config = config.replace(f":{old}", f":{new}")
        config = config.replace("`/{{ .Name }}`", "`/`")
        (directory / self.file).write_text(config, "utf-8")
        with (directory / f"{self.program}.log").open("wb") as log:
            words = [word.format(directory=directory, port=self.port) for word in self.command]
            process = subprocess.Popen([shutil.which(self.program), *words], stdout=log, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.terminate)

    def seen(self):
        """Return the instances that requests are routed to."""
        return {get(f"http://127.0.0.1:{self.port}/") for _ in range(9)}


class Scraper(Client):
    """A client that scrapes metrics from every instance."""

    def seen(self):
        """Return the instances being scraped."""
        targets = json.loads(get(f"http://127.0.0.1:{self.port}/api/v1/targets") or "{}")
        found = [each["scrapeUrl"] for each in targets.get("data", {}).get("activeTargets", ())]
        return {NAMES[int(re.search(r"127\.0\.0\.(\d)", url)[1]) - 1] for url in found}


class Library(Client):
    """py-consul, running blocking queries in a thread of the test process."""

    def start(self, stack, host, directory):
        """Run blocking queries in the background until `stack` is closed."""
        self.found, self.over = set(), False
        threading.Thread(target=self.follow, args=[host.consul], daemon=True).start()
        stack.callback(setattr, self, "over", True)

    def follow(self, port):
        """Store the result of each blocking query."""
        index, client = None, consul.Consul(port=port)
        while not self.over:
            # Requests fail while the agent restarts.
            with suppress(Exception):
                index, entries = client.health.service("web", index=index, passing=True, wait="30s")
                self.found = {entry["Node"]["Node"] for entry in entries}
                continue
            time.sleep(0.05)

    def seen(self):
        """Return the instances in the latest response."""
        return self.found


class Resolver(Client):
    """dig, which sends a new query for every lookup."""

    def start(self, stack, host, directory):
        """Record the DNS port. There is no process to start."""
        self.port = host.dns

    def seen(self):
        """Return the instances whose addresses are resolved."""
        command = ["dig", "+short", "+tries=1", "@127.0.0.1", "-p", str(self.port)]
        done = subprocess.run(
            [*command, "web.service.consul"], capture_output=True, text=True, check=False
        )
        numbers = re.findall(r"^127\.0\.0\.(\d)$", done.stdout, re.MULTILINE)
        return {NAMES[int(number) - 1] for number in numbers}


CLIENTS = {
    "dig": Resolver("dig"),
    "py-consul": Library(sys.executable),
    "traefik": Client("traefik", "traefik.yml", "--configFile={directory}/traefik.yml"),
    "haproxy": Client("haproxy", "haproxy.cfg", "-db", "-f", "{directory}/haproxy.cfg"),
    "nginx": Client(
        "nginx", "nginx.conf", "-c", "{directory}/nginx.conf", "-p", "{directory}",
        "-g", "daemon off; pid {directory}/nginx.pid; error_log {directory}/nginx.err;",
    ),
    "victoria-metrics": Scraper(
        "victoria-metrics", "prometheus.yml", "-promscrape.config={directory}/prometheus.yml",
        "-storageDataPath={directory}/vm", "-httpListenAddr=127.0.0.1:{port}",
        "-promscrape.consulSDCheckInterval=1s",
    ),
}  # fmt: skip

SCENARIO = {
    "three instances": "abc",
    "a check fails": "ac",
    "the check passes again": "abc",
    "an agent was killed": "ab",
    "it is back": "abc",
    "a partition leaves two instances": "ab",
    "the partition is over": "abc",
    "a check fails after a restart with the clock set back": "ac",
}
"""Each step of the scenario, and the instances that clients must see afterward."""


@pytest.fixture(scope="module")
def observations(tmp_path_factory):
    """Run the scenario and return the instances that each client saw after each step."""
    directory = tmp_path_factory.mktemp("clients")
    seen = {name: {} for name, client in CLIENTS.items() if shutil.which(client.program)}
    with ExitStack() as stack:
        port = reserve_port()
        a = Host(0, port, [], directory)
        stack.callback(a.kill)
        b, c = (Host(number, port, [a.gossip], directory) for number in (1, 2))
        for host in (b, c):
            stack.callback(host.kill)
        for host in (a, b, c):
            host.register()
        for name in seen:
            CLIENTS[name].start(stack, a, directory)
        for step, action in zip(SCENARIO, steps(a, b, c), strict=True):
            action()
            waiting, deadline = set(seen), time.monotonic() + CONVERGENCE_TIMEOUT_SECONDS
            while waiting and time.monotonic() < deadline:
                for name in [*waiting]:
                    seen[name][step] = "".join(sorted(map(str, CLIENTS[name].seen())))
                    if seen[name][step] == SCENARIO[step]:
                        waiting.remove(name)
                time.sleep(0.2)
    return seen


def steps(a, b, c):
    """Yield the action for each step of `SCENARIO`."""
    yield lambda: None
    yield partial(setattr, b.server, "healthy", False)
    yield partial(setattr, b.server, "healthy", True)
    yield c.kill
    yield c.start
    yield partial(c.block, [a, b])
    yield partial(c.block, [])

    def restart():
        a.kill()
        a.start("-c", A_DAY_AGO)
        b.server.healthy = False

    yield restart


@pytest.mark.timeout(300)
@pytest.mark.parametrize("client", CLIENTS)
def test_client_tracks_instances_through_scenario(client, request):
    need(CLIENTS[client].program)
    assert request.getfixturevalue("observations")[client] == SCENARIO


async def test_blocked_client_sends_no_requests_until_change(tmp_path, monkeypatch):
    need("victoria-metrics")
    paths, handle = [], Application.handle

    async def recording_handle(self, request):
        paths.append(request.target.partition("?")[0])
        return await handle(self, request)

    monkeypatch.setattr(Application, "handle", recording_handle)
    async with discovery_agent() as agent:
        for name in ("web", "db"):
            agent.node.services.register(name, port=1)
        with ExitStack() as stack:
            server = SimpleNamespace(server_address=("127.0.0.1", 1))
            host = SimpleNamespace(consul=agent.consul.port, dns=agent.dns.port, server=server)
            CLIENTS["victoria-metrics"].start(stack, host, tmp_path)

            async def all_wait():
                return await count_blocked_queries() == 3

            await eventually(all_wait)
            paths.clear()
            await trio.sleep(QUIET_PERIOD_SECONDS)
            assert paths == []
            agent.node.services.register("web", id="another", port=2)
            await eventually(all_wait)

            async def requeried():
                return paths == ["/v1/health/service/web"]

            await eventually(requeried)
