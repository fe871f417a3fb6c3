"""`coterie bench peers` measures what it starts alike, and leaves out what is not installed."""

import sys
from subprocess import CalledProcessError

import pytest

from coterie.bench import http, peers, peers_clusters, peers_requests
from coterie.bench.agents import WAIT_SECONDS_MAX, Agents, member
from coterie.bench.cluster import kill_one
from coterie.bench.measure import row


@pytest.fixture
def small(monkeypatch):
    for module in peers_requests, peers_clusters:
        monkeypatch.setattr(module, "which", lambda _: None)
    monkeypatch.setattr(peers_requests, "TURNS", 1)
    monkeypatch.setattr(peers_requests, "REQUESTS", 32)
    monkeypatch.setattr(peers_requests, "CALLS", 32)
    monkeypatch.setattr(peers_clusters, "find_spec", lambda _: None)
    monkeypatch.setattr(peers_clusters, "SIZE", 2)
    monkeypatch.setattr(peers_clusters, "IDLE_SECONDS", 0.5)
    monkeypatch.setattr(peers_clusters, "SETTLE_SECONDS", 0.1)


def test_a_product_without_samples_is_not_installed():
    there, missing = row("w", "s", "", [1.0], {"there": [2.0], "missing": []}).beside
    assert there.ratio == 0.5
    assert missing.value is None


@pytest.mark.slow
def test_requests_are_counted_for_each_second_of_the_server(small):
    figures = [*peers_requests.over_http(), *peers_requests.over_grpc(sys.executable)]
    assert [figure.what for figure in figures] == [
        f"{protocol}: {what}{how}"
        for protocol in ("HTTP", "gRPC")
        for what in ("write", "read")
        for how in ("", f", {http.CONNECTIONS} at once")
    ]
    assert all(figure.value > 0 for figure in figures)
    etcd, earlier = figures[-1].beside
    assert etcd.value is None
    assert earlier.ratio


@pytest.mark.slow
@pytest.mark.long
def test_nodes_in_programs_start_and_are_idle(small):
    started, cpu, memory = *peers_clusters.started(2), *peers_clusters.idle()
    assert 0 < started.value < 60
    assert cpu.value < 100
    assert 10 < memory.value < 100


@pytest.mark.parametrize(
    "product",
    [
        pytest.param("coterie", marks=pytest.mark.slow),
        pytest.param("serf", marks=[pytest.mark.long, pytest.mark.needs("serf")]),
        pytest.param("kinship", marks=pytest.mark.long),
    ],
)
@pytest.mark.long
def test_a_crash_is_read_from_the_log_of_each_product(product, monkeypatch):
    if product == "kinship":
        pytest.importorskip("kinship")
    monkeypatch.setattr("coterie.bench.cluster.SETTLE_SECONDS", 0.1)
    with Agents(3, member(product)) as cluster:
        assert len(kill_one(cluster)) == 2


def test_a_release_that_cannot_be_measured_has_an_empty_column():
    def measured(python):
        if python != [sys.executable]:
            raise CalledProcessError(1, python)
        return 2.0

    python = "/releases/0.1.0/.venv/bin/python"
    figure = peers.earlier("w", "s", "", python, measured)
    assert figure.value == 2.0
    assert [(beside.peer, beside.value) for beside in figure.beside] == [("0.1.0", None)]


def test_a_product_that_hangs_has_the_longest_wait():
    def hang():
        raise TimeoutError

    assert peers_clusters.bounded(hang) == WAIT_SECONDS_MAX
