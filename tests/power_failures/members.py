"""Starts the members of the scenarios, and writes and checks their data.

A member's name is one letter, which also determines its address. The sandbox has its own network,
so the ports are always free.
"""

import hashlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

from coterie import BlockingNode, Config
from tests.power_failures.block_log import SCRATCH
from tests.power_failures.machine import MOUNT_POINTS
from tests.power_failures.processes import run_program
from tests.waiting import until

TIMEOUT_SECONDS = 60
SECRET = "cG93ZXIgZmFpbHVyZXMgbmVlZCBubyBzZWNyZXQhISE="
COTERIE = Path(sys.executable).with_name("coterie")
GOSSIP_PORT = 7847
HTTP_PORT = 7848


def host_of(name):
    return f"127.30.0.{ord(name) - ord('a') + 1}"


def address_of(name):
    return f"{host_of(name)}:{GOSSIP_PORT}"


def start_member(name, data_dir, join="", **settings):
    """Start the member `name`, which joins the members whose letters are in `join`."""
    seeds = [address_of(other) for other in join if other != name]
    settings = {"secret": SECRET, "ready_timeout": 10 if seeds else 0} | settings
    config = Config(name=name, bind=address_of(name), data_dir=data_dir, join=seeds, **settings)
    return BlockingNode(config).start()


def start_three_members():
    """Start a, b and c, each on its own disk, and return them once all are ready."""

    def start(name, disk):
        return start_member(name, disk / "data", "abc", profile="local", expected=list("abc"))

    def is_ready(node):
        return len(node.members(state="alive")) == 3 and node.readiness.ready

    # Each start waits for the other two.
    with ThreadPoolExecutor(3) as executor:
        nodes = list(executor.map(start, "abc", MOUNT_POINTS))
    until(lambda: all(map(is_ready, nodes)), TIMEOUT_SECONDS)
    return nodes


class Agent:
    """A ready `coterie agent` with the name `name`."""

    def __init__(self, name, *options):
        self._http = f"{host_of(name)}:{HTTP_PORT}"
        self._log = SCRATCH / "agent.log"
        addresses = ["--bind", address_of(name), "--http", self._http]
        command = [COTERIE, "agent", "--name", name, *addresses, *options]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        until(self._is_ready, TIMEOUT_SECONDS)

    def _is_ready(self):
        assert self._process.poll() is None, self._log.read_text("utf-8")
        connection = HTTPConnection(self._http, timeout=5)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def run(self, *words):
        """Run a subcommand against the agent."""
        run_program(COTERIE, *words, env=os.environ | {"COTERIE_AGENT": self._http})

    def kill(self):
        self._process.kill()
        self._process.wait()


def make_value(number, size=300):
    """Return a value of `size` characters, which only the entry `number` has."""
    return (f"plain-{number:05}-" + hashlib.shake_128(b"%d" % number).hexdigest(size))[:size]


def save(node, acks=1):
    node.sync(acks=acks, timeout=TIMEOUT_SECONDS)


def fill(node, count, size=300):
    """Write `count` entries, and wait until they are saved."""
    node.map("entries").update({str(number): make_value(number, size) for number in range(count)})
    save(node)


def count_intact(node):
    """Return how many entries have the value that belongs to their key."""
    entries = node.map("entries").items()
    return sum(value == make_value(int(key), len(value)) for key, value in entries)


def save_another_write(node):
    """Check that a restarted member can still save a write."""
    node.counter("after").increment()
    save(node)


def find_files_with(text):
    """Return the names of the files on the first disk that contain `text`."""
    files = [path for path in MOUNT_POINTS[0].rglob("*") if path.is_file()]
    return [path.name for path in files if text.encode() in path.read_bytes()]
