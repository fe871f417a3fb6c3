"""Measures replication between real agents over emulated links, compared with TCP.

Every trial builds its own network, runs TCP over it, and then runs the agents over it. The method
is described in docs/internals/scaling.md.
"""

import json
import math
import os
import secrets
import signal
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, Protocol

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.bench.against import release_name
from coterie.bench.agents import Agent, Agents, release_command
from coterie.bench.case_names import select_cases
from coterie.bench.link_emulator import Link
from coterie.bench.measure import UNFINISHED, Measurement, Progress, summarize
from coterie.bench.namespaces import Host, Network, missing_requirement
from coterie.bench.tcp_downloads import Downloads
from coterie.node.errors import NodeError

FULL_TRIALS = 3

BASE_TIMEOUT_SECONDS = 30.0
SCALED_TIMEOUT_SECONDS = 150.0
"""The deadline of a trial is the base timeout plus this timeout multiplied by `--scale`."""

POLL_SECONDS = 0.05

MAP = "bench"
KEY_BYTES = 8
PUT_BATCH_ENTRIES = 500

WRITER_SECONDS = 15.0
MIN_WRITER_SECONDS = 2.0
WRITER_INTERVAL_SECONDS = 0.05
WRITER_ENTRIES = 10
WRITER_ENTRY_BYTES = 1000

IMPORT_AGENTS = 5
IMPORT_CORES = 2
IMPORT_BATCH_ENTRIES = 5000
IMPORT_POLL_SECONDS = 0.5
"""Computing a digest costs CPU time, so frequent polls would add to the load being measured."""
IMPORT_SETTLE_SECONDS = 4.0
"""How long suspicions still count after the import, while the agents write to their disks."""

MAX_EMULATOR_LAG_SECONDS = 0.02
"""A packet that is delivered later than this causes a warning."""

Samples = dict[str, float]
"""The results of one trial, by `Row.key`."""


class Row(NamedTuple):
    """A line of the output."""

    key: str
    label: str
    unit: str
    target: str = ""
    baseline: str = ""
    """The label of the TCP result. Empty if the row has no TCP counterpart."""


class Member(NamedTuple):
    agent: Agent
    http: str


class Trial(ExitStack):
    """One run of a case: its deadline, network and agents. Leaving the block removes them all.

    `command` starts an agent, as for `Agents`.
    """

    def __init__(self, timeout: float, command: Sequence[str], progress: Progress) -> None:
        super().__init__()
        self._timeout = timeout
        self._command = command
        self.progress = progress
        self._networks: list[Network] = []
        self._agents: Agents | None = None
        self.deadline = time.monotonic() + timeout
        self.members: list[Member] = []
        self.samples: Samples = {}
        self.tcp_samples: Samples = {}

    def run(self, case: Case) -> None:
        """Run `case`. After a timeout or a crash, the samples that were not reached are absent."""
        try:
            case.run(self)
        except (TimeoutError, ChildProcessError, AgentProblemError) as error:
            self.progress(f"did not finish: {error}")
        for network in self._networks:
            if (lag := network.statistics().max_lag_seconds) > MAX_EMULATOR_LAG_SECONDS:
                self.progress(
                    f"warning: the host is busy, and delayed packets by up to {lag * 1000:.0f} ms"
                )

    def build_network(self, link: Link, near: int, far: int) -> Network:
        self._networks.append(Network(self, link, near, far))
        return self._networks[-1]

    def start(
        self, hosts: Sequence[Host | None], profile: str, *, has_disk: bool = False
    ) -> list[Member]:
        """Start an agent on each host, or on loopback for None, and wait until they serve HTTP.

        All agents after the first call join the first agent of the trial.
        """
        directory = Path(self.enter_context(TemporaryDirectory(prefix="coterie-")))
        if self._agents is None:
            self._agents = Agents(command=self._command)
        # Agents must be killed before their directory is removed, and closing twice is harmless.
        self.enter_context(self._agents)
        join = [member.agent.address for member in self.members[:1]]
        started = []
        for number, host in enumerate(hosts):
            # A Unix socket is reachable from every network namespace.
            http = f"unix:{directory}/{number}.sock"
            options = ["--profile", profile, "--http", http]
            if has_disk:
                options += ["--data-dir", str(directory / str(number))]
            with host.enter() if host else nullcontext():
                bind = f"{host.address if host else '127.0.0.1'}:0"
                agent = self._agents.spawn(join, *options, bind=bind)
            started.append(Member(agent, http))
        self.wait(lambda: all(agent.is_ready() for agent, _ in started), "the agents to start")
        self.members += started
        return started

    def remaining(self, description: str) -> float:
        """Return the seconds until the deadline, or raise `TimeoutError` if it has passed."""
        remaining = self.deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError(
                f"the deadline of {self._timeout:.0f} s passed waiting for {description}"
            )
        return remaining

    def wait(
        self, condition: Callable[[], bool], description: str, interval: float = POLL_SECONDS
    ) -> None:
        """Poll until `condition` returns True, or raise `TimeoutError` at the deadline."""
        while not condition():
            time.sleep(min(interval, self.remaining(description)))
            self.remaining(description)

    def request(self, member: Member, method: str, *path: str, body: object = None) -> Any:
        """Send a request to `member`, and wait for the response until the deadline at most.

        Raises:
            TimeoutError: The deadline has passed.
            ChildProcessError: The agent did not respond.
        """
        name = member.agent.name
        text = None if body is None else json.dumps(body)
        # The timeout of a connection is fixed, so every request uses a new connection.
        with Client(member.http, timeout=self.remaining("the agents")) as client:
            try:
                return client.request(method, *path, body=text)
            except AgentUnreachableError as error:
                self.remaining(f"a response from {name}")
                raise ChildProcessError(f"cannot reach {name} ({error.why})") from None

    def put(self, member: Member, entries: Mapping[str, object], batch: int) -> None:
        """Write `entries` through `member`, `batch` entries per request."""
        items = iter(entries.items())
        while body := dict(islice(items, batch)):
            self.request(member, "PUT", "v1", "maps", MAP, body=body)

    def is_ready(self, member: Member) -> bool:
        try:
            self.request(member, "GET", "readyz")
        except AgentProblemError:
            return False
        return True

    def wait_for_cluster(self) -> None:
        """Wait until every agent is ready and lists all agents as alive."""

        def is_formed() -> bool:
            for member in self.members:
                member.agent.log.read()
                if member.agent.log.alive_count != len(self.members):
                    return False
            return all(map(self.is_ready, self.members))

        self.wait(is_formed, "the cluster to form")

    def count_state_changes(self, since: float) -> Counter[str]:
        """Count the membership events in all logs after the Unix time `since`, by new state."""
        states = Counter[str]()
        for member in self.members:
            log = member.agent.log
            log.read()
            states.update(change.state for change in log.state_changes if change.at >= since)
        return states

    def wait_for_convergence(self, interval: float = POLL_SECONDS) -> float:
        """Wait until all agents are ready and have the same digest, and return that Unix time."""

        def has_converged() -> bool:
            if not all(map(self.is_ready, reversed(self.members))):
                return False
            responses = [self.request(member, "GET", "v1", "digest") for member in self.members]
            return len({response["digest"] for response in responses}) == 1

        self.wait(has_converged, "the data to arrive", interval)
        return time.time()

    def verify(self, entries: Mapping[str, object]) -> None:
        """Read the map from every agent, and raise `NodeError` if a map differs from `entries`."""
        # A transfer that finished just in time must not miss the deadline during verification.
        self.deadline = max(self.deadline, time.monotonic() + BASE_TIMEOUT_SECONDS)
        for member in self.members:
            stored = self.request(member, "GET", "v1", "maps", MAP)["value"]
            if stored != entries:
                mismatches = sum(stored.get(key) != entries.get(key) for key in {*stored, *entries})
                raise NodeError(
                    f"{member.agent.name} does not have the data that was written",
                    why=f"the digests match, but {mismatches:,} of {len(entries):,} entries differ",
                )


class Case(Protocol):
    """A scenario. `link` is None if the case runs on loopback."""

    @property
    def link(self) -> Link | None: ...

    @property
    def title(self) -> str: ...

    @property
    def rows(self) -> Sequence[Row]: ...

    def run(self, trial: Trial) -> None:
        """Run the scenario once, and record its samples in `trial`."""


def random_entries(count: int, entry_bytes: int) -> dict[str, str]:
    """Return `count` entries, each with a key and a value that total `entry_bytes`."""
    length = entry_bytes - KEY_BYTES
    return {f"{key:0{KEY_BYTES}}": secrets.token_urlsafe(length)[:length] for key in range(count)}


@dataclass(frozen=True)
class InitialSync:
    """New members at the far site fetch all data from one member at the near site."""

    link: Link
    profile: str
    members: int
    entries: int
    entry_bytes: int
    time_target: str = ""
    traffic_target: str = ""

    @property
    def title(self) -> str:
        members = "new member" if self.members == 1 else f"{self.members} new members"
        return f"{members}, {self.entries * self.entry_bytes / 1e6:g} MB, {self.link}"

    @property
    def rows(self) -> Sequence[Row]:
        return [
            Row("time", "time", "s", self.time_target, "TCP"),
            Row("traffic", "bytes sent per byte needed", "B/B", self.traffic_target, "TCP"),
        ]

    def run(self, trial: Trial) -> None:
        size = self.entries * self.entry_bytes
        needed = size * self.members
        network = trial.build_network(self.link, near=1, far=self.members)
        with ExitStack() as stack:
            downloads = Downloads(stack, network.near[0], network.far, size)
            downloads.run_until(trial.deadline)
            trial.remaining("the TCP downloads")
            trial.tcp_samples["time"] = time.monotonic() - downloads.started_at
            trial.tcp_samples["traffic"] = network.statistics().tcp_bytes / needed

        entries = random_entries(self.entries, self.entry_bytes)
        (source,) = trial.start(network.near, self.profile)
        trial.put(source, entries, PUT_BATCH_ENTRIES)
        joining = trial.start(network.far, self.profile)
        # The clock starts when the first socket is bound, which excludes Python's startup time.
        started_at = min(member.agent.log.listening_at or math.inf for member in joining)
        seconds = trial.wait_for_convergence() - started_at
        sent = network.statistics().udp_bytes
        trial.verify(entries)
        trial.samples.update(time=seconds, traffic=sent / needed)


@dataclass(frozen=True)
class BusyWriter:
    """A TCP download shares the link with a writer that produces more than the link can carry."""

    link: Link
    seconds: float

    @property
    def title(self) -> str:
        return f"busy writer for {self.seconds:g} s, {self.link}"

    @property
    def rows(self) -> Sequence[Row]:
        return [
            Row("share", "share of a TCP download", "% of the link", "≥ 30", "TCP alone"),
            Row("time", "convergence after the last write", "s"),
        ]

    def run(self, trial: Trial) -> None:
        network = trial.build_network(self.link, near=2, far=2)
        trial.tcp_samples["share"] = self._download(network, lambda: None)

        (writer,) = trial.start(network.near[:1], "wan")
        trial.start([*network.near[1:], *network.far], "wan")
        trial.wait_for_cluster()
        entries: dict[str, str] = {}
        written_at = 0.0

        def write() -> None:
            nonlocal written_at
            entries.update(random_entries(WRITER_ENTRIES, WRITER_ENTRY_BYTES))
            trial.put(writer, entries, WRITER_ENTRIES)
            written_at = time.time()

        share = self._download(network, write)
        trial.progress(f"the download kept {share:.1f}% of the link")
        # The share counts only if the writes arrive, since sending nothing would score best.
        seconds = trial.wait_for_convergence() - written_at
        trial.verify(entries)
        trial.samples.update(share=share, time=seconds)

    def _download(self, network: Network, on_interval: Callable[[], None]) -> float:
        """Download for `seconds`, and return the goodput as a percentage of the bandwidth."""
        more_than_fits = math.ceil(2 * self.seconds * self.link.bytes_per_second)
        with ExitStack() as stack:
            download = Downloads(stack, network.near[-1], network.far[-1:], more_than_fits)
            due = download.started_at
            while (elapsed := time.monotonic() - download.started_at) < self.seconds:
                on_interval()
                due += WRITER_INTERVAL_SECONDS
                download.run_until(due)
            return 100 * download.received / (elapsed * self.link.bytes_per_second)


@dataclass(frozen=True)
class BulkImport:
    """A client imports small entries into agents that compete for the CPU."""

    entries: int
    link: None = None

    @property
    def title(self) -> str:
        return f"import of {self.entries:,} entries into {IMPORT_AGENTS} agents"

    @property
    def rows(self) -> Sequence[Row]:
        return [
            Row("suspect", "suspicions", "events", "0"),
            Row("failed", "failure declarations", "events", "0"),
            Row("time", "time", "s"),
        ]

    def run(self, trial: Trial) -> None:
        with restrict_cores(IMPORT_CORES):
            (first,) = trial.start([None], "local", has_disk=True)
            trial.start([None] * (IMPORT_AGENTS - 1), "local", has_disk=True)
        trial.wait_for_cluster()
        entries = {f"key {number}": number for number in range(self.entries)}
        started_at = time.time()
        try:
            trial.put(first, entries, IMPORT_BATCH_ENTRIES)
            converged_at = trial.wait_for_convergence(IMPORT_POLL_SECONDS)
            time.sleep(IMPORT_SETTLE_SECONDS)
        finally:
            # Verification reads every map in full, which is not part of the load being measured.
            states = trial.count_state_changes(since=started_at)
            trial.progress(f"{states['suspect']} suspicions, {states['failed']} declared failures")
        trial.verify(entries)
        trial.samples.update(
            suspect=states["suspect"], failed=states["failed"], time=converged_at - started_at
        )


@contextmanager
def restrict_cores(count: int) -> Iterator[None]:
    """Restrict the processes that start in the block to `count` cores, on Linux."""
    if sys.platform != "linux":
        yield
        return
    cores = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, sorted(cores)[:count])
        yield
    finally:
        os.sched_setaffinity(0, cores)


def build_cases(scale: float) -> dict[str, Case]:
    """Return the cases by name, with their sizes multiplied by `scale`."""

    def scaled(entries: int) -> int:
        return max(1, round(entries * scale))

    return {
        "long link": InitialSync(
            Link(rtt_ms=100, mbit_per_second=100, buffer_ms=100),
            profile="wan",
            members=1,
            entries=scaled(20_000),
            entry_bytes=1000,
            time_target="≤ 3× TCP",
        ),
        "small buffer": InitialSync(
            Link(rtt_ms=40, mbit_per_second=10, buffer_ms=20),
            profile="wan",
            members=1,
            entries=scaled(2000),
            entry_bytes=1000,
            time_target="≤ 2× TCP",
        ),
        "three members": InitialSync(
            Link(rtt_ms=60, mbit_per_second=1, buffer_ms=2000),
            profile="lan",
            members=3,
            entries=scaled(2000),
            entry_bytes=500,
            traffic_target="≤ 1.3",
        ),
        "busy writer": BusyWriter(
            Link(rtt_ms=60, mbit_per_second=1, buffer_ms=200),
            seconds=max(MIN_WRITER_SECONDS, WRITER_SECONDS * scale),
        ),
        "import": BulkImport(scaled(200_000)),
    }


def runnable_cases(progress: Progress, only: str, scale: float) -> dict[str, Case]:
    """Return the cases whose name contains `only` and that this host can run."""
    chosen = select_cases(build_cases(scale), only, progress)
    emulated = [name for name, case in chosen.items() if case.link]
    if emulated and (missing := missing_requirement()):
        progress(f"skipping {', '.join(emulated)}: emulated links need {missing}")
        return {name: case for name, case in chosen.items() if not case.link}
    return chosen


@contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into `SystemExit`, so that cleanup runs as it does for Ctrl-C."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) is signal.SIG_DFL:
                    stack.callback(signal.signal, number, signal.SIG_DFL)
                    signal.signal(number, lambda received, _: sys.exit(128 + received))
        yield


def measure(
    progress: Progress, *, full: bool = False, only: str = "", scale: float = 1.0, against: str = ""
) -> Iterator[Measurement]:
    """Run the cases whose name contains `only`: once each, or `FULL_TRIALS` times if `full`.

    If `against` is set, then every trial is repeated with the agents of that interpreter.
    """
    trials = FULL_TRIALS if full else 1
    timeout = BASE_TIMEOUT_SECONDS + SCALED_TIMEOUT_SECONDS * scale

    def run_trial(case: Case, command: Sequence[str]) -> Trial:
        with exit_on_signals(), Trial(timeout, command, progress) as trial:
            trial.run(case)
        return trial

    for name, case in runnable_cases(progress, only, scale).items():
        own_trials: list[Samples] = []
        other_trials = defaultdict[str, list[Samples]](list)
        for number in range(trials):
            progress(f"{name}, {number + 1} of {trials}")
            trial = run_trial(case, ())
            own_trials.append(trial.samples)
            other_trials["TCP"].append(trial.tcp_samples)
            if against:
                progress(f"{name}, {number + 1} of {trials}, with {against}")
                other_trials[release_name(against)].append(
                    run_trial(case, release_command(against)).samples
                )
        for row in case.rows:
            yield summarize_row(case, row, own_trials, other_trials)


def summarize_row(
    case: Case,
    row: Row,
    own_trials: Sequence[Samples],
    other_trials: Mapping[str, Sequence[Samples]],
) -> Measurement:
    """Combine the trials of one row. A trial without a sample did not finish."""

    def column(trials: Sequence[Samples]) -> list[float]:
        return [samples.get(row.key, UNFINISHED) for samples in trials]

    others = {
        row.baseline if product == "TCP" else product: column(trials)
        for product, trials in other_trials.items()
        if product != "TCP" or row.baseline
    }
    label = f"{case.title}: {row.label}"
    return summarize("network", label, column(own_trials), row.unit, row.target, others)
