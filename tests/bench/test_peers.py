"""`coterie bench peers` measures all products the same way and skips any that are not installed."""

import sys
from contextlib import ExitStack
from subprocess import CalledProcessError
from types import ModuleType

import pytest

from coterie.bench import http, peers, peers_calls, peers_clusters, peers_requests
from coterie.bench.agents import WAIT_TIMEOUT_SECONDS, Agents, member_command
from coterie.bench.cluster import kill_one
from coterie.bench.measure import summarize


@pytest.fixture
def small(monkeypatch):
    for module in peers_requests, peers_clusters:
        monkeypatch.setattr(module, "which", lambda _: None)
    monkeypatch.setattr(peers_requests, "ROUNDS", 1)
    monkeypatch.setattr(peers_requests, "REQUESTS", 32)
    monkeypatch.setattr(peers_requests, "CALLS", 32)
    monkeypatch.setattr(peers_clusters, "find_spec", lambda _: None)
    monkeypatch.setattr(peers_clusters, "SIZE", 2)
    monkeypatch.setattr(peers_clusters, "IDLE_SECONDS", 0.5)
    monkeypatch.setattr(peers_clusters, "SETTLE_SECONDS", 0.1)


def test_product_without_samples_counts_as_not_installed():
    there, missing = summarize(
        "t", "w", [1.0], "s", others={"there": [2.0], "missing": []}
    ).comparisons
    assert there.ratio == 0.5
    assert missing.value is None


def test_durable_writes_are_measured_for_one_and_many_connections(small):
    rows = list(peers_requests.durable_writes())
    assert len(rows) == len(peers_requests.CONCURRENCY)
    assert all(row.value > 0 for row in rows)


def test_request_rates_are_measured_for_http_and_grpc(small):
    measurements = [*peers_requests.over_http(), *peers_requests.over_grpc(sys.executable)]
    assert [measurement.label for measurement in measurements] == [
        f"{protocol}: {label}{how}"
        for protocol in ("HTTP", "gRPC")
        for label in ("write", "read")
        for how in ("", f", {http.CONNECTIONS} connections")
    ]
    assert all(measurement.value > 0 for measurement in measurements)
    etcd, earlier = measurements[-1].comparisons
    assert etcd.value is None
    assert earlier.ratio


@pytest.mark.parametrize("package", ["grpc", "google.protobuf.descriptor_pb2"])
def test_missing_grpc_package_skips_only_the_grpc_case(package, monkeypatch):
    # The case imports grpcio first, and this test must not depend on that package.
    monkeypatch.setitem(sys.modules, "grpc", ModuleType("grpc"))
    monkeypatch.setitem(sys.modules, package, None)
    # An earlier test may have imported the modules that need protobuf.
    for module in "values", "descriptors":
        monkeypatch.delitem(sys.modules, f"coterie.agent.grpc.{module}", raising=False)
    earlier = ["large_data_set", "watchers", "notification_latency", "over_http", "durable_writes"]
    later = ["process_lifetime", "crdt_speed", "startup", "idle"]
    cluster_cases = ["concurrent_start", "faults"]
    for module, names in (
        (peers, ["local_calls", *earlier, *later]),
        (peers_clusters, cluster_cases),
    ):
        for name in names:
            monkeypatch.setattr(module, name, lambda *_, name=name, **__: [name])
    notes = []
    measured = list(peers.measure(notes.append))
    assert measured == ["local_calls", earlier[0], *earlier, *later, *cluster_cases]
    (note,) = [note for note in notes if note.startswith("skipping gRPC: ")]
    assert package in note


@pytest.mark.long
def test_embedded_nodes_are_measured_at_startup_and_idle(small):
    started, cpu, memory = *peers_clusters.concurrent_start(2), *peers_clusters.idle()
    assert 0 < started.value < 60
    assert cpu.value < 100
    assert 10 < memory.value < 100


@pytest.mark.long
@pytest.mark.needs("redis-server")
def test_startup_and_idle_cost_are_compared_with_redis(small, monkeypatch):
    monkeypatch.setattr(peers, "RUNS", 1)
    for measurement in *peers.startup(), *peers.idle():
        redis = measurement.comparisons[-1]
        assert redis.product == "redis"
        assert 0 < redis.value < 60


@pytest.mark.parametrize(
    "product",
    [
        "coterie",
        pytest.param("serf", marks=[pytest.mark.long, pytest.mark.needs("serf")]),
        pytest.param("kinship", marks=pytest.mark.long),
    ],
)
@pytest.mark.long
def test_crash_is_read_from_each_products_log(product, monkeypatch):
    if product == "kinship":
        pytest.importorskip("kinship")
    monkeypatch.setattr("coterie.bench.cluster.SETTLE_SECONDS", 0.1)
    with Agents(3, member_command(product)) as cluster:
        assert len(kill_one(cluster)) == 2


def test_crash_detection_is_the_median_of_trials_in_a_full_cluster(small, monkeypatch):
    class Cluster(ExitStack):
        def __init__(self, size):
            super().__init__()
            self.running = [None] * size

        def add(self, count):
            self.running += [None] * count

    sizes = []

    def kill(cluster):
        sizes.append(len(cluster.running))
        cluster.running.pop()
        return [0.0, len(sizes) ** 2]

    monkeypatch.setattr(peers_clusters, "Agents", Cluster)
    monkeypatch.setattr(peers_clusters, "kill_one", kill)
    monkeypatch.setattr(peers_clusters, "pause_half", lambda cluster, seconds: len(cluster.running))
    detection, recovery = peers_clusters.faults(5)
    assert sizes == [5] * 36
    assert (detection.low, detection.value, detection.high) == (1, (18**2 + 19**2) / 2, 36**2)
    assert recovery.value == 5


def test_unmeasurable_release_has_empty_column():
    def measured(python):
        if python != [sys.executable]:
            raise CalledProcessError(1, python)
        return 2.0

    python = "/releases/0.1.0/.venv/bin/python"
    measurement = peers.compare_with_release("w", "s", python, measured)
    assert measurement.value == 2.0
    assert [(beside.product, beside.value) for beside in measurement.comparisons] == [
        ("0.1.0", None)
    ]


def test_hung_product_is_reported_as_the_timeout():
    def hang():
        raise TimeoutError

    assert peers_clusters.result_or_timeout(hang) == WAIT_TIMEOUT_SECONDS


@pytest.mark.slow
def test_local_calls_are_measured_back_to_back_and_at_a_low_rate(monkeypatch):
    for name, value in {"ROUNDS": 1, "SECONDS": 0.01, "CALLS_PER_CLOCK_READ": 2}.items():
        monkeypatch.setattr(peers_calls, name, value)
    monkeypatch.setattr(peers_calls, "AFTERMATH_SECONDS", 0)
    rows = list(peers.measure(lambda _: None, only="local calls"))
    assert [row.label.endswith("100 per second") for row in rows] == [False] * 6 + [True] * 3
    assert all(row.value > 0 for row in rows)
    assert all(bool(row.comparisons[0].ratio) == peers.has_redis() for row in rows)
