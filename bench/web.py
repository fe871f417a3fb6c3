"""Measures the CPU time and memory of a whole Django site, with each storage and with Redis.

The sites run side by side and take turns, because the speed of a shared host varies. The method is
described in docs/explanation/benchmarks.md.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import cycle
from shutil import which

from coterie.bench.agents import wait_for
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.web_servers import Servers, Setup

SETUPS = {
    "embedded nodes": Setup("embedded", hosts=1),
    "HostAgent": Setup("agent", hosts=1),
    "HostAgent on three hosts": Setup("agent", hosts=3),
    "redis": Setup("redis", hosts=1),
}

WORKERS = 12
"""The number of workers on all hosts of a site together."""

SESSIONS = 20_000

USERS = 40

ROUNDS = 3

REQUESTS = 80
"""The number of requests in one round."""

REQUEST_INTERVAL_SECONDS = 0.02

SETTLE_SECONDS = 0.5
"""How long the accounting continues after a round, so that it includes deferred work."""


class Client:
    """Sends each request to the next host of a site, and checks the response."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self._hosts = cycle(servers.hosts)
        self._cookies = [next(self._hosts).get("login", user).cookie for user in range(USERS)]
        self._saves = [0] * USERS
        # Check that the limiter works. This view allows one hit a minute, and then returns 0.
        wait_for(lambda: not next(self._hosts).get("strict_limit", 0).number, "for a rejected hit")

    def request(self, view: str, user: int) -> None:
        """Request `view`. "limit" returns 1 for an admitted hit, other views the user's saves."""
        if view == "save":
            self._saves[user] += 1
        expected = 1 if view == "limit" else self._saves[user]
        found = next(self._hosts).get(view, user, self._cookies[user]).number
        if found != expected:
            raise RuntimeError(f"/{view}/{user} returned {found}, expected {expected}")

    def request_cpu_ms(self, *views: str) -> float:
        """Return the CPU time per request of one round, which cycles through `views`."""

        def send() -> None:
            started_at = time.monotonic()
            for number in range(REQUESTS):
                due_at = started_at + number * REQUEST_INTERVAL_SECONDS
                time.sleep(max(0, due_at - time.monotonic()))
                # Each user makes two requests in a row, which exposes a stale session.
                self.request(views[number % len(views)], number // 2 % USERS)

        return 1e3 * self._cpu_seconds_of(send) / REQUESTS

    def recycle_cpu_seconds(self) -> float:
        seconds = self._cpu_seconds_of(next(self._hosts).recycle_worker)
        self.read_all_sessions()
        return seconds

    def read_all_sessions(self) -> None:
        for user in range(USERS):
            self.request("read", user)

    def _cpu_seconds_of(self, action: Callable[[], None]) -> float:
        before = self.servers.cpu_seconds()
        action()
        time.sleep(SETTLE_SECONDS)
        return self.servers.cpu_seconds() - before


READ_MOSTLY = ["save", *["read"] * 19]

METRICS: list[tuple[str, str, Callable[[Client], float]]] = [
    ("CPU per read-mostly request", "ms", lambda client: client.request_cpu_ms(*READ_MOSTLY)),
    ("CPU per rate-limited request", "ms", lambda client: client.request_cpu_ms("limit")),
    ("CPU per session save", "ms", lambda client: client.request_cpu_ms("save")),
    ("memory (PSS)", "MiB", lambda client: client.servers.pss_mib()),
    ("CPU to recycle a worker", "s", Client.recycle_cpu_seconds),
]


def start_sites(
    stack: ExitStack, names: Iterable[str], workers: int, progress: Progress
) -> dict[str, Servers]:
    """Start the `SETUPS` with `names` whose software is installed. `stack` stops them."""
    if missing := [name for name in ("django", "gunicorn", "limits") if not find_spec(name)]:
        progress(f"skipped; try: pip install {' '.join(missing)}")
        return {}
    sites = {}
    for name in names:
        if SETUPS[name].storage != "redis" or (which("redis-server") and find_spec("redis")):
            progress(f"starting {workers} workers with {SESSIONS:,} sessions: {name}")
            sites[name] = Servers(stack, SETUPS[name], workers, SESSIONS)
    return sites


def measure(progress: Progress) -> Iterator[Measurement]:
    with ExitStack() as stack:
        if not (sites := start_sites(stack, SETUPS, WORKERS, progress)):
            return
        clients = {name: Client(servers) for name, servers in sites.items()}
        for client in clients.values():
            client.read_all_sessions()
        for metric, unit, sample in METRICS:
            progress(metric)
            samples: dict[str, list[float]] = {name: [] for name in clients}
            for _ in range(ROUNDS):
                for name, client in clients.items():
                    samples[name].append(sample(client))
            others = {"redis": samples.pop("redis", [])}
            for name, own in samples.items():
                yield summarize("web", f"{name}: {metric}", own, unit, others=others)
