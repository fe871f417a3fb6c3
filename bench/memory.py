"""Measures the peak resident memory of each operation, against the steady size. Needs Linux.

The steady size is that of an agent which has just received the data over HTTP. The kernel records
each process's peak, so no short spike is missed.
"""

import base64
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from coterie.bench.agents import (
    Agent,
    Agents,
    release_command,
    wait_for,
)
from coterie.bench.case_names import select_cases
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.node.configuration.key_derivation import new_secret

MAX_REQUEST_BYTES = 500_000
SETTLE_SECONDS = 2.0
"""How long an operation's background work, such as the last commit, gets to finish."""

TARGET = "≤ 1.25 × steady + 20 MiB"

WORKER = """
import sys
from coterie import BlockingNode, Config

with BlockingNode(Config.local(sys.argv[1], data_dir=sys.argv[2], secret_file=sys.argv[3])):
    print(flush=True)
    sys.stdin.read()
"""


class Data(NamedTuple):
    """The entries of one map."""

    entries: int
    value_bytes: int
    route: str = "maps"


CASES = {
    "small entries": Data(200_000, 10),
    "medium values": Data(50_000, 2000),
    "large values": Data(400, 250_000),
    "sharded map": Data(20_000, 5000, "sharded"),
}


def status_mib(pid: int, field: str) -> float:
    _, _, rest = Path(f"/proc/{pid}/status").read_text("ascii").partition(f"\n{field}:")
    return int(rest.split()[0]) / 1024


def peak_of(pid: int, operation: Callable[[], object] | None = None) -> float:
    """Return the process's peak during `operation`, or else since its start."""
    if operation is not None:
        Path(f"/proc/{pid}/clear_refs").write_text("5", "ascii")
        operation()
    time.sleep(SETTLE_SECONDS)
    return status_mib(pid, "VmHWM")


def fill(agent: Agent, data: Data) -> None:
    step = 1 if data.route == "sharded" else min(5000, MAX_REQUEST_BYTES // data.value_bytes)
    with agent.client() as client:
        for first in range(0, data.entries, step):
            values = {
                f"key-{number:016}": base64.b64encode(os.urandom(data.value_bytes * 3 // 4))
                for number in range(first, min(first + step, data.entries))
            }
            entries = {key: value.decode() for key, value in values.items()}
            if data.route == "sharded":
                ((key, value),) = entries.items()
                client.request("PUT", "v1", "sharded", "pages", key, body=json.dumps(value))
            else:
                body = json.dumps(entries)
                client.request("PUT", "v1", "maps", "pages", body=body, query={"acks": "1"})
        client.request("PUT", "v1", "maps", "customers", "ann", body="1", query={"acks": "1"})


def download(agent: Agent, path: Path, *route: str) -> None:
    with agent.client() as client, path.open("wb") as file:
        file.writelines(client.download("v1", *route))


def read_snapshot(agent: Agent) -> None:
    with agent.client() as client, closing(client.stream("v1", "watch")) as events:  # type: ignore[type-var]
        next(events)


def erase(agent: Agent) -> None:
    with agent.client() as client:
        body = json.dumps({"name": "customers", "key": "ann"})
        assert client.request("POST", "v1", "erase", body=body)["complete"]


def run_command(*words: str) -> None:
    command = [sys.executable, "-m", "coterie", *words, "--timeout", "5m"]
    subprocess.run(command, check=True, capture_output=True)


def restore(agent: Agent, path: Path) -> None:
    with agent.client() as client, path.open("rb") as file:
        client.upload(file, "v1", "restore")


def run_case(data: Data, directory: Path, *, has_key: bool) -> Iterator[tuple[str, float]]:
    """Yield the steady size, and then the peak of each operation, in MiB."""
    for name in "key", "new key", "secret":
        (directory / name).touch(mode=0o600)
        (directory / name).write_text(new_secret(), "ascii")
    key_options = ["--disk-key-file", str(directory / "key")] if has_key else []
    backup = directory / "backup"

    def start(name: str, *options: str, seed: Agent | None = None) -> Agent:
        options = ("--name", name, "--data-dir", str(directory / name), *key_options, *options)
        agent = agents.spawn([] if seed is None else [seed.address], "--profile", "wan", *options)
        wait_for(agent.is_ready, f"for {name} to start")
        return agent

    def stop(agent: Agent) -> None:
        agent.signal(signal.SIGTERM)
        if sys.platform == "linux":
            os.waitid(os.P_PID, agent.pid, os.WEXITED | os.WNOWAIT)

    def join() -> None:
        joiner = start("joiner", seed=agent)
        run_command("--agent", joiner.log.http, "wait", "--for", "shards")

    with Agents(command=release_command(sys.executable)) as agents:
        agent = start("first")
        fill(agent, data)
        time.sleep(SETTLE_SECONDS)
        yield "steady", status_mib(agent.pid, "VmRSS")
        yield "backup", peak_of(agent.pid, lambda: download(agent, backup, "backup"))
        export = directory / "export"
        yield "export", peak_of(agent.pid, lambda: download(agent, export, data.route, "pages"))
        yield "snapshot of a watch", peak_of(agent.pid, lambda: read_snapshot(agent))
        yield "erasure", peak_of(agent.pid, lambda: erase(agent))
        yield "serving a joiner", peak_of(agent.pid, join)
        yield "join", peak_of(agents.running[-1].pid)
        for each in reversed(agents.running):
            stop(each)
        agent = start("first")
        yield "restart", peak_of(agent.pid)
        stop(agent)
        with (directory / "new key").open("a", encoding="ascii") as file:
            file.write("\n" + (directory / "key").read_text("ascii"))
        agent = start("first", "--disk-key-file", str(directory / "new key"))
        yield "start with a new disk key", peak_of(agent.pid)
        stop(agent)
        agent = start("empty")
        yield "restore", peak_of(agent.pid, lambda: restore(agent, backup))
        stop(agent)
    if not has_key:
        shutil.copytree(directory / "empty", directory / "workers" / "1")
        yield "second embedded worker", worker_peak(directory, "workers", count=2)
        # A worker takes a subdirectory, so the agent's database is not its own.
        yield "merge of an unused directory", worker_peak(directory, "empty", count=1)


def worker_peak(directory: Path, data_dir: str, count: int) -> float:
    """Start `count` workers that share `data_dir`, and return the peak of the last."""
    arguments = [f"bench-memory-{os.getpid()}", directory / data_dir, directory / "secret"]
    with ExitStack() as stack:
        command = [sys.executable, "-c", WORKER, *map(str, arguments)]
        pids = []
        for _ in range(count):
            worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(worker)
            stack.callback(worker.kill)
            assert worker.stdout is not None
            worker.stdout.readline()
            pids.append(worker.pid)
        return peak_of(pids[-1])


def measure(progress: Progress, *, full: bool = False, only: str = "") -> Iterator[Measurement]:
    """Measure each case once. With `full`, repeat each case with a disk key."""
    for case, data in select_cases(CASES, only, progress).items():
        for has_key in (False, True) if full else (False,):
            name = case + ", disk key" * has_key
            progress(name)
            with TemporaryDirectory(prefix="coterie-") as directory:
                sizes = dict(run_case(data, Path(directory), has_key=has_key))
            steady = sizes.pop("steady")
            yield summarize("memory", f"{name}: steady", [steady], "MiB")
            for operation, peak in sizes.items():
                yield summarize(
                    "memory", f"{name}: {operation}", [peak], "MiB", TARGET, {"steady": [steady]}
                )
