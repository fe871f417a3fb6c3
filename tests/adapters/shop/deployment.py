"""Runs the site on hosts that each have a gunicorn server, a Celery worker and a data directory."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from threading import Barrier
from urllib.parse import urlencode
from uuid import uuid4

import psutil

from tests.node.workers import clean_up
from tests.ports import is_listening, reserve_port
from tests.waiting import until

ROOT = Path(__file__).parents[3]
PACKAGE = "tests.adapters.shop"

WORKERS = 4
"""The number of web workers on all hosts together."""


class Worker(HTTPConnection):
    """A persistent connection to one web worker."""

    def call(self, view, *arguments, cookie=""):
        self.request("POST", f"/{view}", json.dumps(arguments), {"Cookie": cookie})
        response = self.getresponse()
        body = response.read()
        assert response.status == 200, f"/{view} failed"
        return json.loads(body)

    def cache(self, method, *arguments):
        return self.call("call_cache", method, *arguments)

    def submit(self, page, cookie="", **fields):
        """Submit a form of allauth, and return the session cookie and the text of the response."""
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Cookie": cookie}
        self.request("POST", f"/accounts/{page}/", urlencode(fields), headers)
        response = self.getresponse()
        text = response.read().decode()
        assert response.status in (200, 302), f"/accounts/{page}/ failed"
        return response.getheader("Set-Cookie", "").partition(";")[0], text


class Deployment:
    """The site with the `storage` "redis", "agent" or "embedded". All hosts share the database."""

    def __init__(self, directory, storage, hosts):
        self.directory, self.storage, self.hosts = directory, storage, hosts
        self.workers = []
        """Neighbors in this list are on different hosts, if there are several."""
        self._id = uuid4().hex
        self._applications = [f"shop-{self._id}-{host}" for host in range(hosts)]
        self._addresses = [f"127.0.0.1:{reserve_port()}" for _ in range(hosts)]
        self._web_ports = [reserve_port() for _ in range(hosts)]
        self._redis_port = reserve_port()
        self._children = []

    def start(self):
        options = f"--bind 127.0.0.1 --port {self._redis_port} --appendonly yes --loglevel warning"
        self._redis = self._spawn(0, "redis-server", *options.split(), "--dir", self.directory)
        until(lambda: is_listening(self._redis_port))
        self._gunicorns, self._celeries = [], []
        for host, port in enumerate(self._web_ports):
            gunicorn = (
                f"-m gunicorn --config python:{PACKAGE}.gunicorn_config --log-level warning"
                f" --bind 127.0.0.1:{port} --workers {WORKERS // self.hosts}"
            )
            celery = (
                f"-m celery --quiet --app {PACKAGE}.tasks worker --hostname host{host}"
                " --concurrency 2 --without-gossip --without-mingle --without-heartbeat"
            )
            self._gunicorns.append(self._spawn(host, sys.executable, *gunicorn.split()))
            self._celeries.append(self._spawn(host, sys.executable, *celery.split()))
        self._connect()

    def reload(self):
        """Replace all web workers with SIGHUP."""
        self._disconnect()
        old = [each for server in self._gunicorns for each in psutil.Process(server.pid).children()]
        for server in self._gunicorns:
            server.send_signal(signal.SIGHUP)
        wait_for_exit(old)
        self._connect()

    def restart(self):
        """Stop all processes gracefully, including the storage, and start the site again."""
        self._disconnect()
        agents = [each for each in self._processes() if "coterie-host-agent" in each.cmdline()]
        assert len(agents) == (self.hosts if self.storage == "agent" else 0)
        for group in [*self._gunicorns, *self._celeries, *agents], [self._redis]:
            processes = [psutil.Process(each.pid) for each in group]
            for process in processes:
                process.terminate()
            wait_for_exit(processes)
        self.start()

    def close(self):
        self._disconnect()
        while processes := self._processes():
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            wait_for_exit(processes)
        for child in self._children:
            child.wait()
        for application in self._applications:
            clean_up(application)

    def in_turn(self, count):
        """Return `count` workers, each different from the previous one."""
        return [self.workers[number % WORKERS] for number in range(count)]

    def call_each(self, view, *arguments, cookie=""):
        """Call `view` in one worker after the other, and return the results."""
        return [worker.call(view, *arguments, cookie=cookie) for worker in self.workers]

    def call_at_once(self, view, *arguments):
        """Call `view` in all workers simultaneously, and return the results."""
        barrier = Barrier(WORKERS)

        def call(worker):
            barrier.wait(60)
            return worker.call(view, *arguments)

        with ThreadPoolExecutor(WORKERS) as pool:
            return list(pool.map(call, self.workers))

    def _spawn(self, host, *command):
        config = {"application": self._applications[host], "data_dir": f"{self.directory}/{host}"}
        if self.hosts > 1:
            config |= {"name": f"host{host}", "cluster": "shop", "secret": self._id}
            config |= {"bind": self._addresses[host], "join": self._addresses, "profile": "lan"}
        shop = {
            "storage": self.storage,
            "directory": str(self.directory),
            "redis": f"redis://127.0.0.1:{self._redis_port}",
            "config": config,
        }
        environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": f"{PACKAGE}.settings",
            "CELERY_SKIP_CHECKS": "1",
            "SHOP": json.dumps(shop),
        }
        self._children.append(subprocess.Popen(command, cwd=ROOT, env=environment))
        return self._children[-1]

    def _processes(self):
        """Return the servers, their children, and the agents, which are detached."""
        found = {
            process
            for process in psutil.process_iter(["cmdline"])
            if set(self._applications).intersection(process.info["cmdline"] or ())
        }
        for child in self._children:
            if child.poll() is None:
                server = psutil.Process(child.pid)
                found |= {server, *server.children(recursive=True)}
        return found

    def _connect(self):
        hosts = [self._connect_to_host(port) for port in self._web_ports]
        self.workers = [worker for group in zip(*hosts, strict=True) for worker in group]

    def _connect_to_host(self, port):
        by_pid = {}

        def has_reached_all():
            self.workers.append(worker := Worker("127.0.0.1", port, timeout=60))
            if by_pid.setdefault(worker.call("pid"), worker) is not worker:
                worker.close()
            return len(by_pid) == WORKERS // self.hosts

        until(lambda: is_listening(port), 60)
        until(has_reached_all, 90)
        return by_pid.values()

    def _disconnect(self):
        while self.workers:
            self.workers.pop().close()


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_for_exit(processes):
    until(lambda: all(map(has_exited, processes)), 60)
