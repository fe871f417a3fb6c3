"""Runs the site of `coterie bench web` under gunicorn, and accounts for all of its processes."""

import json
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

import psutil  # type: ignore[import-untyped, unused-ignore]

from coterie import BlockingNode, Config
from coterie.bench.agents import WAIT_TIMEOUT_SECONDS, cpu_seconds, free_port, memory_mib, wait_for
from coterie.bench.calls import unix_redis
from coterie.node.local_group.runtime_dirs import group_directories

SESSION_BYTES = 400

SESSION_TTL_SECONDS = 14 * 24 * 3600


class Setup(NamedTuple):
    storage: Literal["redis", "agent", "embedded"]
    hosts: int


class Response(NamedTuple):
    number: int
    """The body. Every view of the site returns one integer."""
    cookie: str


class Host:
    """A gunicorn server in `directory`, and the agent that its workers may start."""

    def __init__(self, directory: Path, site: dict[str, Any], workers: int) -> None:
        self._directory = directory
        self._worker_count = workers
        self._application = site["config"]["application"]
        directory.mkdir()
        (directory / "site.json").write_text(json.dumps(site), "utf-8")
        (directory / "gunicorn.conf.py").write_text("control_socket_disable = True", "utf-8")
        options = f"-m gunicorn --bind unix:web.sock --workers {workers} --timeout 0"
        command = [sys.executable, *options.split(), "coterie.bench.web_site:create_application()"]
        with (directory / "log").open("w", encoding="utf-8") as log:
            self._server = psutil.Popen(
                command, cwd=directory, stdout=log, stderr=subprocess.STDOUT
            )

    def processes(self) -> list[Any]:
        servers = [self._server, *self._server.children()] if self._server.poll() is None else []
        return servers + self.agents()

    def agents(self) -> list[Any]:
        # The agent is detached, but its command line has the unique name of the application.
        return [
            process
            for process in psutil.process_iter(["cmdline"])
            if self._application in (process.info["cmdline"] or ())
        ]

    def is_ready(self) -> bool:
        if self._server.poll() is not None:
            raise self._error("gunicorn has exited")
        files = [self._directory / f"{worker.pid}.ready" for worker in self._server.children()]
        return sum(file.exists() for file in files) == self._worker_count

    def recycle_worker(self) -> None:
        """Stop a worker gracefully, and wait until its replacement is ready."""
        worker = self._server.children()[0]
        worker.terminate()
        wait_for(lambda: not worker.is_running() and self.is_ready(), "for a new worker")

    def get(self, view: str, number: int, cookie: str = "") -> Response:
        with closing(HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(WAIT_TIMEOUT_SECONDS)
            connection.sock.connect(str(self._directory / "web.sock"))
            connection.request("GET", f"/{view}/{number}", headers={"Cookie": cookie})
            response = connection.getresponse()
            body = response.read()
        if response.status != 200:
            raise self._error(f"/{view}/{number} returned status {response.status}, expected 200")
        return Response(int(body), response.getheader("Set-Cookie", "").partition(";")[0])

    def close(self) -> None:
        while processes := self.processes():
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            self._server.wait()
        for directory in group_directories(self._application):
            shutil.rmtree(directory, ignore_errors=True)

    def _error(self, problem: str) -> RuntimeError:
        log = (self._directory / "log").read_text("utf-8")
        return RuntimeError(f"{problem}; the log ends with:\n{log[-3000:]}")


class Servers:
    """The hosts of `setup`, with `workers` in total and `sessions` idle sessions.

    The processes run until `stack` is closed.
    """

    def __init__(self, stack: ExitStack, setup: Setup, workers: int, sessions: int) -> None:
        directory = Path(stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
        configs = host_configs(directory, setup.hosts)
        site: dict[str, Any] = {"storage": setup.storage, "secret": token_hex(32)}
        idle = {f"{number:032}": token_hex(SESSION_BYTES // 2) for number in range(sessions)}
        self._redis_processes = []
        if setup.storage == "redis":
            redis = stack.enter_context(unix_redis("--appendonly", "yes"))
            stack.callback(redis.close)
            self._redis_processes.append(psutil.Process(redis.info()["process_id"]))
            site["redis"] = redis.get_connection_kwargs()["path"]
            store_in_redis(redis, idle)
        else:
            settings: dict[str, Any] = {**configs[0], "join": []}
            store_in_data_dir(Config.local(**settings), idle)
        self.hosts: list[Host] = []
        for number, config in enumerate(configs):
            host = Host(directory / str(number), site | {"config": config}, workers // setup.hosts)
            self.hosts.append(stack.enter_context(closing(host)))
        for host in self.hosts:
            wait_for(host.is_ready, "for the workers")
            if not host.get("has_idle_session", sessions - 1).number:
                raise RuntimeError(f"the site does not find the stored sessions with {setup}")

    def cpu_seconds(self) -> float:
        """Return the CPU time of all processes so far, including the workers that have exited."""
        total = 0.0
        for process in self._processes():
            times = process.cpu_times()
            total += cpu_seconds(process.pid) + times.children_user + times.children_system
        return total

    def storage_cpu_seconds(self) -> float:
        """Return the CPU time of the agents or the Redis server so far."""
        agents = [agent for host in self.hosts for agent in host.agents()]
        return sum(cpu_seconds(process.pid) for process in self._redis_processes + agents)

    def pss_mib(self) -> float:
        return sum(memory_mib(process.pid, "Pss:") for process in self._processes())

    def _processes(self) -> list[Any]:
        return self._redis_processes + [each for host in self.hosts for each in host.processes()]


def host_configs(directory: Path, hosts: int) -> list[dict[str, Any]]:
    """Return the arguments of `Config.local` for each host, which has its own application name."""
    configs: list[dict[str, Any]] = [
        {"application": f"bench-{token_hex(8)}", "data_dir": str(directory / f"data-{number}")}
        for number in range(hosts)
    ]
    if hosts > 1:
        addresses = [f"127.0.0.1:{free_port()}" for _ in configs]
        shared = {"cluster": "bench", "secret": token_hex(32), "join": addresses, "profile": "lan"}
        for config, address in zip(configs, addresses, strict=True):
            config.update(shared, name=config["application"], bind=address)
    return configs


def store_in_redis(redis: Any, sessions: dict[str, str]) -> None:
    pipeline = redis.pipeline(transaction=False)
    for key, data in sessions.items():
        pipeline.set(f":1:django.contrib.sessions.cache{key}", data, ex=SESSION_TTL_SECONDS)
    pipeline.execute()


def store_in_data_dir(config: Config, sessions: dict[str, str]) -> None:
    """Write `sessions` directly, because the session engine would wait for a commit for each."""
    with BlockingNode(config) as node:
        stored = node.map("django sessions")
        for key, data in sessions.items():
            stored.put(key, data, ttl=SESSION_TTL_SECONDS)
