"""Starts the servers and commands that run `application`, and sends requests to their workers."""

import json
import select
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path

import psutil

from tests.adapters.host_agent.hosts import Host, decode, has_exited
from tests.soak.load import wait_for
from tests.soak.servers.allowances import HEALTH_CHECK_SECONDS, TIMEOUT_SECONDS

APPLICATION = "tests.soak.servers.application"

SLOW_CALL_SECONDS = 5
"""Slower calls are printed, because a default timeout might have ended them."""

RESEND_SECONDS = 0.2
"""The interval between requests to uvicorn, whose busy workers accept connections too."""


def wait_until(condition, description):
    assert wait_for(condition, TIMEOUT_SECONDS), f"timed out waiting until {description}"


def wait_for_exit(processes):
    wait_until(lambda: all(map(has_exited, processes)), f"{[p.pid for p in processes]} exit")


class Request:
    """A request, task or command in progress, which occupies its process until it is closed."""

    def __init__(self, connection):
        connection.settimeout(TIMEOUT_SECONDS)
        with connection:
            self._stream = connection.makefile("rw")
        self.process = psutil.Process(self._receive())

    def call(self, name, *arguments):
        """Run the function `name` of `application`, and return its result."""
        print(json.dumps([name, *arguments]), file=self._stream, flush=True)
        began = time.monotonic()
        result = self._receive()
        if (seconds := time.monotonic() - began) > SLOW_CALL_SECONDS:
            print(f"  {name} took {seconds:.1f} s in process {self.process.pid}", flush=True)
        return result

    def _receive(self):
        line = self._stream.readline()
        assert line, "a process exited during its request"
        return decode(line)

    def close(self):
        self._stream.close()


class Site:
    """The processes of one application, which share a data directory and a log."""

    def __init__(self, directory, setup):
        self._setup = setup
        self._directory = directory
        self.log = directory / "log"
        self.host = Host(directory)
        self.host.environment |= {
            "SOAK_APPLICATION": self.host.application,
            "SOAK_STORAGE": setup.storage,
            "XDG_RUNTIME_DIR": str(directory),
        }
        self._address = ""
        self._socket_names = map("socket-{}".format, count())
        self.master = None
        self.configured_workers = 0
        """The number of workers on the command line, to which gunicorn returns when it reloads."""

    def _spawn(self, *arguments):
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return self.host.spawn(sys.executable, *arguments, **streams)

    def start(self, workers):
        """Start a server with `workers` workers, without waiting for it."""
        self.configured_workers = workers
        self._address = path = next(self._socket_names)
        server, limit = self._setup.server, self._setup.max_requests
        if server == "celery":
            (self._directory / "tasks").unlink(missing_ok=True)
            (self._directory / "tasks").touch()
            command = f"celery --app=tests.soak.servers.tasks worker --concurrency={workers}"
            limit_option = "--max-tasks-per-child"
        elif server == "uvicorn":
            command = f"uvicorn {APPLICATION}:asgi --uds={path} --workers={workers} --lifespan=off"
            command += f" --no-access-log --timeout-worker-healthcheck={HEALTH_CHECK_SECONDS}"
            limit_option = "--limit-max-requests"
        else:
            command = f"gunicorn {APPLICATION}:wsgi --bind=unix:{path} --workers={workers}"
            command += f" --timeout={TIMEOUT_SECONDS} --graceful-timeout={TIMEOUT_SECONDS}"
            command += " --preload" * (server == "gunicorn-preload")
            limit_option = "--max-requests"
        program, *arguments = (command + f" {limit_option}={limit}" * bool(limit)).split()
        script = Path(sys.executable).with_name(program)
        self.master = psutil.Process(self._spawn(script, *arguments).pid)

    @contextmanager
    def _listen(self):
        name = next(self._socket_names)
        with socket.create_server(str(self._directory / name), family=socket.AF_UNIX) as listener:
            listener.settimeout(TIMEOUT_SECONDS)
            yield name, listener

    def _send(self, name, stack):
        if self._setup.server == "celery":
            with (self._directory / "tasks").open("a") as file:
                print(name, file=file)
        else:
            path = str(self._directory / self._address)
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(TIMEOUT_SECONDS)
            wait_until(lambda: client.connect_ex(path) == 0, "the server listens")
            client.sendall(f"GET /?{name} HTTP/1.0\r\n\r\n".encode())

    @contextmanager
    def occupy(self, number, on_request):
        """Yield a `Request` in each of `number` workers, and pass each to `on_request` at once."""
        requests = []
        with ExitStack() as stack:
            with self._listen() as (name, listener):
                while len(requests) < number:
                    deadline = time.monotonic() + TIMEOUT_SECONDS
                    self._send(name, stack)
                    while not select.select([listener], [], [], RESEND_SECONDS)[0]:
                        assert not has_exited(self.master), "the server has exited"
                        assert time.monotonic() < deadline, "no worker took the request"
                        if self._setup.server == "uvicorn":
                            self._send(name, stack)
                    requests.append(stack.enter_context(closing(Request(listener.accept()[0]))))
                    on_request(requests[-1])
            yield sorted(requests, key=lambda request: request.process.pid)

    @contextmanager
    def run_command(self):
        """Yield the `Request` of a management command, which must then exit successfully."""
        with self._listen() as (name, listener):
            process = self._spawn("-m", APPLICATION, name)
            with closing(Request(listener.accept()[0])) as request:
                yield request
        assert process.wait(TIMEOUT_SECONDS) == 0, "a management command failed"

    def kill_all(self):
        """Kill all processes of the application, and wait until they have exited."""
        family = [self.master, *self.master.children(recursive=True)]
        self.host.kill_all()
        wait_for_exit(family)

    def close(self):
        self.host.close()
