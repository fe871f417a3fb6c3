"""Starts the servers and commands that run `application`, and sends requests to their workers."""

import json
import secrets
import select
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import psutil

from tests.adapters.host_agent.hosts import Host, decode, has_exited
from tests.soak.load import wait_for
from tests.soak.servers.allowances import HEALTH_CHECK_SECONDS, STOP_SECONDS, TIMEOUT_SECONDS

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
        self.directory = directory
        self.log = directory / "log"
        self.host = Host(directory)
        self.host.environment |= {
            "SOAK_APPLICATION": self.host.application,
            "SOAK_STORAGE": setup.storage,
            "SOAK_DATA_DIR": str(directory / "data") if setup.has_data_dir else "",
            "XDG_RUNTIME_DIR": str(directory),
        }
        self.file_names = map("socket-{}".format, count())
        self.server = Service(self, setup.server, setup.max_requests)
        self.tasks = None
        """The second service, which only a site with a host agent has."""
        if setup.storage != "embedded":
            self.tasks = Service(self, "celery", niceness=setup.task_niceness)

    def spawn(self, *command):
        with self.log.open("a") as log:
            return self.host.spawn(*command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    @contextmanager
    def listen(self):
        name = next(self.file_names)
        with socket.create_server(str(self.directory / name), family=socket.AF_UNIX) as listener:
            listener.settimeout(TIMEOUT_SECONDS)
            yield name, listener

    @contextmanager
    def run_command(self, working_directory="."):
        """Yield the `Request` of a management command, which must then exit successfully."""
        (self.directory / working_directory).mkdir(exist_ok=True)
        with self.listen() as (name, listener):
            command = sys.executable, "-m", APPLICATION, self.directory / name
            process = self.spawn("env", f"--chdir={working_directory}", *command)
            with closing(Request(listener.accept()[0])) as request:
                yield request
        assert process.wait(TIMEOUT_SECONDS) == 0, "a management command failed"

    def kill_all(self):
        """Kill all processes of the application, and wait until they have exited."""
        services = filter(None, (self.server, self.tasks))
        processes = [process for service in services for process in service.list_processes()]
        self.host.kill_all()
        wait_for_exit(processes)

    def close(self):
        self.host.close()


class Service:
    """A server, and every process that descends from the server."""

    def __init__(self, site, program, max_requests=0, niceness=0):
        self._site, self._max_requests, self._niceness = site, max_requests, niceness
        self.program = program
        self._marker = 2**61 + secrets.randbits(60)
        """A unique value of `RLIMIT_RTTIME`, which stands in for the service's control group.

        An agent leaves its parent and its session, but keeps this limit, which has no effect.
        """
        self._address = ""
        self.master = None
        self.configured_workers = 0
        """The number of workers on the command line, to which gunicorn returns when it reloads."""

    def start(self, workers):
        """Start a server with `workers` workers, without waiting for it."""
        self.configured_workers = workers
        self._address = path = next(self._site.file_names)
        server, limit = self.program, self._max_requests
        wrappers = f"prlimit --rttime={self._marker}: nice -n {self._niceness}"
        if server == "celery":
            (self._site.directory / path).touch()
            wrappers += f" env SOAK_TASKS={path}"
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
        process = self._site.spawn(*wrappers.split(), sys.executable, script, *arguments)
        self.master = psutil.Process(process.pid)

    def list_processes(self):
        """Return the running processes of the service, including any agent that it has started."""
        processes = []
        for pid in psutil.pids():
            with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                process = psutil.Process(pid)
                if process.rlimit(psutil.RLIMIT_RTTIME)[0] == self._marker:
                    processes.append(process)
        return [process for process in processes if not has_exited(process)]

    def terminate(self):
        """Send `SIGTERM` once to the master and then to all other processes, as systemd does."""
        for process in sorted(self.list_processes(), key=lambda each: each != self.master):
            with suppress(psutil.NoSuchProcess):
                process.terminate()

    def wait_until_stopped(self):
        """Fail unless all processes exit in time, even those that started after `terminate`."""
        has_stopped = wait_for(lambda: not self.list_processes(), STOP_SECONDS)
        assert has_stopped, f"{self.program} has not stopped: {self.list_processes()}"

    def _send(self, name, stack):
        path = self._site.directory / self._address
        if self.program == "celery":
            with path.open("a") as file:
                print(name, file=file)
        else:
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(TIMEOUT_SECONDS)
            wait_until(lambda: client.connect_ex(str(path)) == 0, "the server listens")
            client.sendall(f"GET /?{name} HTTP/1.0\r\n\r\n".encode())

    @contextmanager
    def occupy(self, number, on_request):
        """Yield a `Request` in each of `number` workers, and pass each to `on_request` at once."""
        requests = []
        with ExitStack() as stack:
            with self._site.listen() as (name, listener):
                while len(requests) < number:
                    deadline = time.monotonic() + TIMEOUT_SECONDS
                    self._send(name, stack)
                    while not select.select([listener], [], [], RESEND_SECONDS)[0]:
                        assert not has_exited(self.master), "the server has exited"
                        assert time.monotonic() < deadline, "no worker took the request"
                        if self.program == "uvicorn":
                            self._send(name, stack)
                    requests.append(stack.enter_context(closing(Request(listener.accept()[0]))))
                    on_request(requests[-1])
            yield sorted(requests, key=lambda request: request.process.pid)
