"""The metrics of an agent. `docs/metrics.md` lists them, and their names stay as they are.

All are read when Prometheus asks, from numbers that the node has anyway. No label has text from
outside but the names of members, and of these only a few. So the number of series is bounded.

The package `prometheus-client` writes the text format too, and tells of the process. But it brings
an HTTP server and client with it: two megabytes in each agent.
"""

from __future__ import annotations

import math
import os
import platform
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coterie import __version__
from coterie.agent.access.certificates import Certificates
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import described
from coterie.agent.process.log_format import RECENT
from coterie.gossip import Peer, Statistics
from coterie.gossip.statistics import BOUNDS, Histogram
from coterie.gossip.wire.envelope import UNOPENED
from coterie.node import internal_api as inner
from coterie.node.durations import NS
from coterie.node.node import Node
from coterie.node.storage.disk import Disk

MISSING_MAX = 16
"""The most missing members that are named. `coterie_members` tells how many failed."""

STATES = ("alive", "suspect", "failed", "left")
LEVELS = ("INFO", "WARNING", "ERROR", "CRITICAL")
QUORUM_STATES = ("majority", "minority", "unknown")

DROPS = (
    "forged", "malformed", "not for us", "not introduced", "notice unknown", "own name", "rate",
    "refusal unknown", "repeated", "size", "stale", "unknown", "unopened", "unpaired", "version",
)  # fmt: skip
"""Why a message is dropped. Each reason is told from the start, as are the other labels that are
known: Prometheus sees no growth in a series that begins with 1."""

MEANINGS = {
    "coterie_build_info": "Always 1; the labels are the versions of coterie and Python.",
    "coterie_time_seconds": "The clock of this member's machine, in seconds since 1970.",
    "coterie_member_info": "Always 1; the label is the name of this member.",
    "coterie_members": "Known members by their state, this one included.",
    "coterie_ready": "1 when this member can be relied on, as /readyz says.",
    "coterie_quorum": "1 for the state in which this member sees the cluster, else 0.",
    "coterie_expected_members": "Members that should run.",
    "coterie_present_members": "Expected members that run.",
    "coterie_missing_member": (
        f"1 for each member that has failed, or is expected and absent; at most {MISSING_MAX}."
    ),
    "coterie_probes_total": "Probes of other members that have ended.",
    "coterie_probe_rtt_seconds": "Round trips of probes that were answered directly.",
    "coterie_unreached_members": "Running members that did not answer the last probe directly.",
    "coterie_suspicions_total": "Suspicions of other members that have begun.",
    "coterie_suspicions_ended_total": "Suspicions of other members that have ended.",
    "coterie_refutations_total": "Accusations of this member that it had to refute.",
    "coterie_health_score": "0 when this member is well, up to 7 when it is slow or cut off.",
    "coterie_event_loop_lag_seconds": "How late timers fired in this process.",
    "coterie_name_conflicts_total": "Claims of another process to the name of a member.",
    "coterie_sent_datagrams_total": "Datagrams sent to members.",
    "coterie_sent_bytes_total": "Bytes of datagrams sent to members.",
    "coterie_received_datagrams_total": "Datagrams received.",
    "coterie_received_bytes_total": "Bytes of datagrams received.",
    "coterie_dropped_messages_total": "Datagrams, and messages in them, that were ignored.",
    "coterie_unopened_datagrams_total": (
        "Datagrams that did not open: with another secret, of other programs, or damaged."
    ),
    "coterie_undelivered_datagrams_total": (
        "Datagrams that could not be sent, or whose loss was reported."
    ),
    "coterie_user_events_sent_total": "Broadcasts and queries that this member has made.",
    "coterie_user_events_received_total": (
        "Broadcasts and queries of other members that have arrived."
    ),
    "coterie_user_events_repaired_total": "Broadcasts and queries that arrived only on request.",
    "coterie_user_events_lost_total": "Broadcasts and queries that are lost for this member.",
    "coterie_queries_sent_total": "Queries that this member has made.",
    "coterie_queries_received_total": "Queries that this member was to answer.",
    "coterie_query_answers_total": "Answers to queries of this member.",
    "coterie_store_entries": "Elements, entries, and members' parts of counters that are held.",
    "coterie_store_writes_total": "Changes of data that were made at this member.",
    "coterie_log_events": "Changes that are kept until all members are known to have them.",
    "coterie_log_limit_events": "The most changes that are kept for members that are away.",
    "coterie_converged": (
        "1 when all members hold the same data and see the same members, as last heard."
    ),
    "coterie_comparisons_total": "Comparisons of all data with another member.",
    "coterie_repaired_entries_total": (
        "Entries that differed from those of a member with the same changes."
    ),
    "coterie_shards": (
        "Shards of sharded maps: held here, lacking a copy anywhere, and moving from or to here."
    ),
    "coterie_sharded_entries": "Entries of sharded maps that are held here.",
    "coterie_sharded_bytes": "Bytes of these.",
    "coterie_store_bytes": "Bytes of all keys and values.",
    "coterie_store_limit_bytes": "The setting memory_limit.",
    "coterie_disk_bytes": "Bytes of the database on the disk.",
    "coterie_disk_limit_bytes": "The setting disk_limit.",
    "coterie_disk_commit_seconds": "How long transactions took until they were on the disk.",
    "coterie_disk_last_commit_timestamp_seconds": "When the last transaction was on the disk.",
    "coterie_http_requests_total": "HTTP requests that the agent has answered.",
    "coterie_http_certificate_expiry_seconds": (
        "Seconds until the certificate of the HTTP server expires; below 0 afterwards."
    ),
    "coterie_logged_total": "Events that the agent has logged.",
}

Requests = Mapping[tuple[str, str, str], int]
"""The answers of an agent, by method, route and status."""


def told(name: str, values: Values | Histogram, *labels: str) -> Metric:
    return metric(name, MEANINGS[name], values, *labels)


def metrics(node: Node, requests: Requests, expiry: float | None = None) -> Iterator[Metric]:
    """All metrics of a node and its agent, as they are now. `expiry` is when the certificate of the
    HTTP server expires, if it has one.
    """
    peer, disk, statistics = inner.peer(node), inner.disk(node), node.statistics()
    release = {(__version__, platform.python_version()): 1}
    yield told("coterie_build_info", release, "version", "python")
    yield told("coterie_time_seconds", round(time.time(), 3))
    yield from _membership(peer, ready=node.readiness.ready)
    yield from _failure_detection(peer, statistics)
    yield from _datagrams(statistics)
    yield from _user_events(statistics.users)
    yield from _data(peer, node.config.horizon_events)
    yield from _sharded(node)
    yield from _sizes(inner.usage(node))
    if disk is not None:
        yield from _disk(disk)
    answered = dict(sorted(requests.items()))
    yield told("coterie_http_requests_total", answered, "method", "route", "code")
    if expiry is not None:
        yield told("coterie_http_certificate_expiry_seconds", round(expiry - time.time()))
    yield told("coterie_logged_total", {level: RECENT.counts[level] for level in LEVELS}, "level")
    yield from process()


def _membership(peer: Peer, *, ready: bool) -> Iterator[Metric]:
    states, quorum = peer.count_states(), peer.quorum
    missing = sorted({*quorum.missing, *peer.failed()})  # who has crashed is soon not expected
    yield told("coterie_member_info", {peer.name: 1}, "member")
    yield told("coterie_members", {state: states[state] for state in STATES}, "state")
    yield told("coterie_ready", peer.phase == "running" and ready)
    yield told("coterie_quorum", {each: each == quorum.state for each in QUORUM_STATES}, "state")
    yield told("coterie_expected_members", quorum.expected)
    yield told("coterie_present_members", quorum.present)
    yield told("coterie_missing_member", dict.fromkeys(missing[:MISSING_MAX], 1), "member")


def _failure_detection(peer: Peer, statistics: Statistics) -> Iterator[Metric]:
    yield told("coterie_probes_total", statistics.probes, "outcome")
    yield told("coterie_probe_rtt_seconds", peer.round_trips)
    yield told("coterie_unreached_members", len(peer.unreached()))
    yield told("coterie_suspicions_total", statistics.suspicions)
    yield told("coterie_suspicions_ended_total", statistics.suspicions_ended, "outcome")
    yield told("coterie_refutations_total", statistics.refutations)
    yield told("coterie_health_score", peer.health)
    yield told("coterie_event_loop_lag_seconds", peer.lateness)
    yield told("coterie_name_conflicts_total", statistics.name_conflicts)


def _datagrams(statistics: Statistics) -> Iterator[Metric]:
    yield told("coterie_sent_datagrams_total", statistics.datagrams_sent)
    yield told("coterie_sent_bytes_total", statistics.bytes_sent)
    yield told("coterie_received_datagrams_total", statistics.datagrams_received)
    yield told("coterie_received_bytes_total", statistics.bytes_received)
    dropped = {**dict.fromkeys(DROPS, 0), **statistics.dropped}
    yield told("coterie_dropped_messages_total", dropped, "reason")
    yield told("coterie_unopened_datagrams_total", sum(dropped.get(why, 0) for why in UNOPENED))
    yield told("coterie_undelivered_datagrams_total", statistics.undelivered, "error")


def _user_events(counts: Mapping[str, int]) -> Iterator[Metric]:
    for key in ("sent", "received", "repaired", "lost"):
        yield told(f"coterie_user_events_{key}_total", counts.get(key, 0))
    yield told("coterie_queries_sent_total", counts.get("queries sent", 0))
    yield told("coterie_queries_received_total", counts.get("queries received", 0))
    yield told("coterie_query_answers_total", counts.get("answers", 0))


def _data(peer: Peer, horizon: int) -> Iterator[Metric]:
    store = peer.store
    yield told("coterie_store_entries", len(store.entries))
    yield told("coterie_store_writes_total", store.context.last(store.replica))
    yield told("coterie_log_events", sum(map(len, store.log.values())))
    yield told("coterie_log_limit_events", horizon)
    yield told("coterie_converged", peer.converged())
    yield told("coterie_comparisons_total", store.comparer.compared)
    yield told("coterie_repaired_entries_total", store.comparer.repaired)


def _sharded(node: Node) -> Iterator[Metric]:
    shards = node.shards()
    counts = {"held": shards.held, "lacking": shards.lacking, "moving": shards.moving}
    yield told("coterie_shards", counts, "state")
    yield told("coterie_sharded_entries", shards.entries)
    yield told("coterie_sharded_bytes", shards.bytes)


def _sizes(sizes: Mapping[str, int | None]) -> Iterator[Metric]:
    for name, key in (
        ("coterie_store_bytes", "memory"),
        ("coterie_store_limit_bytes", "memory_limit"),
        ("coterie_disk_bytes", "disk"),
        ("coterie_disk_limit_bytes", "disk_limit"),
    ):
        size = sizes[key]
        if size is not None:
            yield told(name, size)


def _disk(disk: Disk) -> Iterator[Metric]:
    yield told("coterie_disk_commit_seconds", disk.commits)
    if disk.committed_at is not None:
        ago = trio.current_time() - disk.committed_at
        yield told("coterie_disk_last_commit_timestamp_seconds", round(time.time() - ago, 3))


MEDIA_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""The text format that every version of Prometheus reads."""

METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE")
"""The methods that are counted by name: a client may send any word."""

OTHER = "other"
"""Stands for any other method, and for a path without a route."""


class ScrapeRoutes(Resource):
    def __init__(self, node: Node, certificates: Certificates | None = None) -> None:
        super().__init__(node)
        self._certificates = certificates
        self._requests: Counter[tuple[str, str, str]] = Counter()
        """The answers that have begun, by method, route and status."""

    @route("GET /metrics", "read")
    @described(answer=str, media="text/plain")
    async def metrics(self, _: Request) -> Response:
        """All metrics, as they are now."""
        expiry = None if self._certificates is None else self._certificates.expiry()
        text = text_format(metrics(self.node, self._requests, expiry))
        return Response(text, headers={"Content-Type": MEDIA_TYPE})

    def counted(self, app: ASGIApp) -> ASGIApp:
        """An application whose answers are counted, and traced if set."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            async def count(message: Message) -> None:
                if message["type"] == "http.response.start":
                    method = scope["method"] if scope["method"] in METHODS else OTHER
                    path = scope["route"].path_format if "route" in scope else OTHER
                    self._requests[method, path, str(message["status"])] += 1
                await send(message)

            await app(scope, receive, count)

        if self.node.config.traces:
            from coterie.agent.diagnosis.agent_traces import traced

            return traced(serve)
        return serve


Values = (
    float
    | Mapping[str, float]
    | Mapping[tuple[str, str], float]
    | Mapping[tuple[str, str, str], float]
)
"""One value, or one for each value of a label, of two or of three."""

ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})
"""How a label has what ends it."""

PROCESS = Path("/proc/self")
"""What Linux tells of this process."""


class Metric(NamedTuple):
    """One metric with all of its samples."""

    name: str
    kind: str
    meaning: str
    samples: list[tuple[str, float]]
    """What follows the name in each line, and the value."""


def metric(name: str, meaning: str, values: Values | Histogram, *labels: str) -> Metric:
    """A metric: the times of a histogram, in seconds; a counter, which only grows while the process
    runs, and is called a total; or a gauge, which goes up and down.
    """
    if not isinstance(values, Histogram):
        kind = "counter" if name.endswith("_total") else "gauge"
        return Metric(name, kind, meaning, _samples(values, labels))
    bounds = [*(str(bound / NS) for bound in BOUNDS), "+Inf"]
    counts = [*accumulate(values.counts)]
    samples: list[tuple[str, float]] = [
        (f'_bucket{{le="{bound}"}}', count) for bound, count in zip(bounds, counts, strict=True)
    ]
    samples += ("_count", counts[-1]), ("_sum", values.total / NS)
    return Metric(name, "histogram", meaning, samples)


def text_format(metrics: Iterable[Metric]) -> bytes:
    """Metrics in the text format."""
    lines: list[str] = []
    for name, kind, meaning, samples in metrics:
        lines += f"# HELP {name} {meaning}", f"# TYPE {name} {kind}"
        lines += [f"{name}{rest} {_number(value)}" for rest, value in samples]
    return "\n".join([*lines, ""]).encode()


def process() -> Iterator[Metric]:
    """The metrics of this process that have the same names everywhere; none without `/proc`."""
    with suppress(OSError):
        fields = (PROCESS / "stat").read_text("utf-8", "replace").rpartition(")")[2].split()
        clock = os.sysconf("SC_CLK_TCK")
        booted = next(
            int(line.split()[1])
            for line in (PROCESS.parent / "stat").read_text().splitlines()
            if line.startswith("btime ")
        )
        resident = int(fields[21]) * os.sysconf("SC_PAGE_SIZE")
        began = booted + int(fields[19]) / clock
        used = (int(fields[11]) + int(fields[12])) / clock
        yield metric("process_virtual_memory_bytes", "Virtual memory.", int(fields[20]))
        yield metric("process_resident_memory_bytes", "Resident memory.", resident)
        yield metric("process_start_time_seconds", "When the process started, in Unix time.", began)
        yield metric("process_cpu_seconds_total", "User and system CPU time.", used)
        yield metric("process_open_fds", "Open file descriptors.", len(os.listdir(PROCESS / "fd")))
        import resource  # only Unix has it

        most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        most_told = math.inf if most == resource.RLIM_INFINITY else most
        yield metric("process_max_fds", "The most that may be open.", most_told)


def _samples(values: Values, labels: tuple[str, ...]) -> list[tuple[str, float]]:
    if not isinstance(values, Mapping):
        return [("", values)]
    samples = []
    for key, value in values.items():
        texts = (key,) if isinstance(key, str) else key
        pairs = (
            f'{label}="{word.translate(ESCAPES)}"'
            for label, word in zip(labels, texts, strict=True)
        )
        samples.append((f"{{{','.join(pairs)}}}", value))
    return samples


def _number(value: float) -> str:
    if not math.isfinite(value):
        return "NaN" if math.isnan(value) else f"{value:+}".replace("inf", "Inf")
    return str(+value)  # a truth is 0 or 1
