"""Clients that everybody has, with the configuration that `docs/instead-of-consul.md` gives.

One service has an instance on each of three agents, and all clients ask the first one. They go
through one story together, because each takes seconds to start.
"""

import json
import random
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.error import URLError
from urllib.request import Request, urlopen

import consul
import pytest
import trio

from coterie.agent.consul.application import Application
from tests.agent.discovery.listeners import doors, parked, until
from tests.programs import need

PAGE = Path(__file__).parents[3] / "docs" / "instead-of-consul.md"
NAMES = "abc"
FOLLOWS = 40.0
"""Seconds after which a client is taken not to follow, on a busy machine: Traefik asks an agent
that did not answer again after 5 s, and then after 20.
"""

QUIET = 1.5
"""Seconds for which is looked whether a client asks."""

A_DAY_AGO = """
import runpy, time
ns, seconds = time.time_ns, time.time
time.time_ns, time.time = lambda: ns() - 86400 * 10**9, lambda: seconds() - 86400
runpy.run_module("coterie.cli.child_agent", run_name="__main__", alter_sys=True)
"""
"""Starts an agent whose clock is a day late."""


def free_ports(count):
    """Ports that are free for TCP and UDP, and that the system gives to nobody in the meantime."""
    found = []
    for port in random.sample(range(10_000, 32_000), 100):
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            datagrams.bind(("0.0.0.0", port))
            socket.create_server(("0.0.0.0", port)).close()
            found.append(port)
        if len(found) == count:
            return found
    raise AssertionError("no ports are free")


def get(url, method="GET", body=None):
    """What is at a URL, or None when nothing answers."""
    with suppress(URLError, TimeoutError, ConnectionError):
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(url, data, method=method), timeout=5) as answer:
            return answer.read().decode()
    return None


class Instance(BaseHTTPRequestHandler):
    """A server that tells its name."""

    def do_GET(self):
        well = self.path != "/health" or self.server.well
        text = (
            f'name{{name="{self.server.name}"}} 1\n' if "metrics" in self.path else self.server.name
        )
        self.send_response(200 if well else 500)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


class Host:
    """An agent, and a server beside it."""

    def __init__(self, number, port, join, folder):
        self.name, self.folder, self.join = NAMES[number], folder, join
        self.gossip, self.http, self.dns, self.consul = free_ports(4)
        self.server = ThreadingHTTPServer((f"127.0.0.{number + 1}", port), Instance)
        self.server.name, self.server.well = self.name, True
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.start()

    def start(self, *through):
        """Start the agent; `through` is how Python is called."""
        ports = {"bind": self.gossip, "http": self.http, "dns": self.dns, "consul": self.consul}
        command = [sys.executable, "-P", *(through or ["-m", "coterie.cli.child_agent"])]
        command += ["--name", self.name, "--profile", "local", "--fault-injection"]
        command += ["--data-dir", str(self.folder / self.name)]
        for door, port in ports.items():
            command += [f"--{door}", f"127.0.0.1:{port}"]
        command += [word for port in self.join for word in ("--join", f"127.0.0.1:{port}")]
        with (self.folder / f"{self.name}.log").open("ab") as log:
            self.agent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def register(self):
        """Register the server, as a program does that knows Consul."""
        host, port = self.server.server_address
        check = {"HTTP": f"http://{host}:{port}/health", "Interval": "1s"}
        body = {"Name": "web", "ID": f"web:{self.name}/1", "Address": host, "Port": port}
        self.ask("agent/service/register", "PUT", body | {"Check": check})

    def ask(self, path, method="GET", body=None):
        """Ask Consul's interface, as soon as there is one."""
        deadline = time.monotonic() + 30
        while (text := get(f"http://127.0.0.1:{self.consul}/v1/{path}", method, body)) is None:
            assert time.monotonic() < deadline, path
            time.sleep(0.05)
        return text

    def cut_off(self, others):
        """Exchange nothing with these agents any more."""
        block = [f"127.0.0.1:{other.gossip}" for other in others]
        assert get(f"http://127.0.0.1:{self.http}/v1/faults", "PUT", {"block": block}) is not None

    def end(self):
        """Kill the agent."""
        self.agent.kill()
        self.agent.communicate()


class Client:
    """A program that finds the instances of `web`."""

    def __init__(self, program, file="", *command):
        self.program, self.file, self.command = program, file, command

    def start(self, stack, host, folder):
        """Start it with the file on the page, on ports that are free."""
        page = PAGE.read_text("utf-8")
        self.port, *_ = free_ports(1)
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
        (folder / self.file).write_text(config, "utf-8")
        with (folder / f"{self.program}.log").open("wb") as log:
            words = [word.format(folder=folder, port=self.port) for word in self.command]
            process = subprocess.Popen([shutil.which(self.program), *words], stdout=log, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.terminate)

    def seen(self):
        """The instances that requests reach."""
        return {get(f"http://127.0.0.1:{self.port}/") for _ in range(9)}


class Scraper(Client):
    """One that asks each instance for its metrics."""

    def seen(self):
        """The instances that it scrapes."""
        targets = json.loads(get(f"http://127.0.0.1:{self.port}/api/v1/targets") or "{}")
        found = [each["scrapeUrl"] for each in targets.get("data", {}).get("activeTargets", ())]
        return {NAMES[int(re.search(r"127\.0\.0\.(\d)", url)[1]) - 1] for url in found}


class Library(Client):
    """py-consul, which waits for each change in a thread of this process."""

    def start(self, stack, host, folder):
        """Ask, and wait, until the agents have ended."""
        self.found, self.over = set(), False
        threading.Thread(target=self.follow, args=[host.consul], daemon=True).start()
        stack.callback(setattr, self, "over", True)

    def follow(self, port):
        """Keep the latest answer."""
        index, client = None, consul.Consul(port=port)
        while not self.over:
            with suppress(Exception):  # the agent starts again
                index, entries = client.health.service("web", index=index, passing=True, wait="30s")
                self.found = {entry["Node"]["Node"] for entry in entries}
                continue
            time.sleep(0.05)

    def seen(self):
        """The instances of the last answer."""
        return self.found


class Resolver(Client):
    """dig, which asks anew each time."""

    def start(self, stack, host, folder):
        """There is nothing to start."""
        self.port = host.dns

    def seen(self):
        """The instances whose addresses it gets."""
        command = ["dig", "+short", "+tries=1", "@127.0.0.1", "-p", str(self.port)]
        done = subprocess.run(
            [*command, "web.service.consul"], capture_output=True, text=True, check=False
        )
        numbers = re.findall(r"^127\.0\.0\.(\d)$", done.stdout, re.MULTILINE)
        return {NAMES[int(number) - 1] for number in numbers}


CLIENTS = {
    "dig": Resolver("dig"),
    "py-consul": Library(sys.executable),
    "traefik": Client("traefik", "traefik.yml", "--configFile={folder}/traefik.yml"),
    "haproxy": Client("haproxy", "haproxy.cfg", "-db", "-f", "{folder}/haproxy.cfg"),
    "nginx": Client(
        "nginx", "nginx.conf", "-c", "{folder}/nginx.conf", "-p", "{folder}",
        "-g", "daemon off; pid {folder}/nginx.pid; error_log {folder}/nginx.err;",
    ),
    "victoria-metrics": Scraper(
        "victoria-metrics", "prometheus.yml", "-promscrape.config={folder}/prometheus.yml",
        "-storageDataPath={folder}/vm", "-httpListenAddr=127.0.0.1:{port}",
        "-promscrape.consulSDCheckInterval=1s",
    ),
}  # fmt: skip

STORY = {
    "three instances": "abc",
    "a check fails": "ac",
    "the check passes again": "abc",
    "an agent was killed": "ab",
    "it is back": "abc",
    "a partition leaves two instances": "ab",
    "the partition is over": "abc",
    "a check fails after a restart with the clock set back": "ac",
}
"""What happens, and the instances that clients have to see then."""


@pytest.fixture(scope="module")
def story(tmp_path_factory):
    """What each client saw at the end of each step."""
    folder = tmp_path_factory.mktemp("clients")
    seen = {name: {} for name, client in CLIENTS.items() if shutil.which(client.program)}
    with ExitStack() as stack:
        port, *_ = free_ports(1)
        a = Host(0, port, [], folder)
        stack.callback(a.end)
        b, c = (Host(number, port, [a.gossip], folder) for number in (1, 2))
        for host in (b, c):
            stack.callback(host.end)
        for host in (a, b, c):
            host.register()
        for name in seen:
            CLIENTS[name].start(stack, a, folder)
        for step, happens in zip(STORY, steps(a, b, c), strict=True):
            happens()
            waiting, deadline = set(seen), time.monotonic() + FOLLOWS
            while waiting and time.monotonic() < deadline:
                for name in [*waiting]:
                    seen[name][step] = "".join(sorted(map(str, CLIENTS[name].seen())))
                    if seen[name][step] == STORY[step]:
                        waiting.remove(name)
                time.sleep(0.2)
    return seen


def steps(a, b, c):
    """What happens in each step."""
    yield lambda: None
    yield partial(setattr, b.server, "well", False)
    yield partial(setattr, b.server, "well", True)
    yield c.end
    yield c.start
    yield partial(c.cut_off, [a, b])
    yield partial(c.cut_off, [])

    def restart():
        a.end()
        a.start("-c", A_DAY_AGO)
        b.server.well = False

    yield restart


@pytest.mark.timeout(300)
@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_follows_all_that_happens(client, request):
    need(CLIENTS[client].program)
    assert request.getfixturevalue("story")[client] == STORY


async def test_a_client_that_waits_asks_nothing_until_its_answer_changes(tmp_path, monkeypatch):
    need("victoria-metrics")
    asked, answer = [], Application.answer

    async def noted(self, request):
        asked.append(request.target.partition("?")[0])
        return await answer(self, request)

    monkeypatch.setattr(Application, "answer", noted)
    async with doors() as agent:
        for name in ("web", "db"):
            agent.node.services.register(name, port=1)
        with ExitStack() as stack:
            server = SimpleNamespace(server_address=("127.0.0.1", 1))
            host = SimpleNamespace(consul=agent.consul.port, dns=agent.dns.port, server=server)
            CLIENTS["victoria-metrics"].start(stack, host, tmp_path)

            async def all_wait():
                return await parked() == 3

            await until(all_wait)
            asked.clear()
            await trio.sleep(QUIET)
            assert asked == []
            agent.node.services.register("web", id="another", port=2)
            await until(all_wait)

            async def asks_again():
                return asked == ["/v1/health/service/web"]

            await until(asks_again)
