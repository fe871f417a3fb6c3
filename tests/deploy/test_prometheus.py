"""A real Prometheus scrapes a real cluster, and has data for every dashboard panel."""

import json
import shutil
import socket
import subprocess
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode

import pytest

from coterie.adapters.cachelib import CoterieCache
from coterie.cli.demo.cluster import Cluster
from tests.urls import urlopen
from tests.waiting import until

DEPLOY = Path(__file__).parents[2] / "deploy"
PROMETHEUS, PROMTOOL = shutil.which("prometheus"), shutil.which("promtool")

pytestmark = pytest.mark.needs("prometheus", "promtool")

EMPTY_WHEN_HEALTHY = {"Missing members", "Dropped and undelivered"}
"""The panels that have no data in a healthy cluster."""


class Prometheus:
    """A Prometheus server that continuously scrapes some agents."""

    def __init__(self, directory, agents):
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        jobs = {"job_name": "coterie", "static_configs": [{"targets": agents}]}
        every = {"scrape_interval": "200ms", "scrape_timeout": "200ms", "evaluation_interval": "1s"}
        rules = [str(DEPLOY / "prometheus" / "alerts.yml")]
        config = {"global": every, "rule_files": rules, "scrape_configs": [jobs]}
        (directory / "prometheus.yml").write_text(json.dumps(config), "utf-8")
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [
                    PROMETHEUS,
                    f"--config.file={directory / 'prometheus.yml'}",
                    f"--storage.tsdb.path={directory / 'data'}",
                    f"--web.listen-address={self.address}",
                ],
                stderr=log,
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def get(self, path, **query):
        """Return the data of an API response, or None if the server does not respond yet."""
        try:
            with urlopen(f"http://{self.address}{path}?{urlencode(query)}", timeout=10) as answer:
                return json.load(answer)["data"]
        except URLError:
            assert self.process.poll() is None, "it has ended"
            return None

    def ask(self, expression):
        """Evaluate an expression, and return its values by their sorted labels."""
        data = self.get("/api/v1/query", query=expression) or {"result": []}
        return {
            tuple(label for _, label in sorted(each["metric"].items())): float(each["value"][1])
            for each in data["result"]
        }


@pytest.fixture
def cluster():
    made = Cluster(["one", "two", "three"])
    try:
        first, *others = made.agents
        first.start(join=[])
        until(first.is_ready)
        for agent in others:
            agent.start(join=[first.gossip])
        until(lambda: all(agent.is_ready() for agent in others))
        yield made
    finally:
        made.close(keep_logs=False)


def test_prometheus_scrapes_a_cluster(cluster, tmp_path):
    first, _, last = cluster.agents
    targets = [agent.http.removeprefix("http://") for agent in cluster.agents]
    with Prometheus(tmp_path, targets) as prometheus:
        ask = prometheus.ask
        until(lambda: ask("sum(coterie_members{state='alive'})") == {(): 9})
        first.client.request("PUT", "v1", "maps", "m", "k", body='"v"')
        until(lambda: ask("min(coterie_store_entries)") == {(): 1})
        until(lambda: ask("sum(coterie_store_writes_total)") == {(): 1})
        until(lambda: ask("min(coterie_ready + coterie_converged)") == {(): 2})
        until(lambda: ask("sum(coterie_quorum{state='majority'})") == {(): 3})
        assert ask("count by (member) (coterie_member_info)") == {
            (agent.name,): 1 for agent in cluster.agents
        }
        read_cache(first)
        check_names(first)
        check_board(prometheus)

        last.kill()
        until(lambda: ask("max by (member) (coterie_missing_member)") == {(last.name,): 1})
        until(lambda: ask("sum(coterie_suspicions_ended_total{outcome='failed'})") == {(): 2})
        until(lambda: ask("sum(up)") == {(): 2})
        pending = {("CoterieAgentDown",): 1, ("CoterieMemberMissing",): 1}
        until(lambda: ask("count by (alertname) (ALERTS)") == pending)


def read_cache(agent):
    cache = CoterieCache("pages", agent=agent.http)
    cache.set("/", "text")
    assert cache.get_many("/", "/missing") == ["text", None]


def check_names(agent):
    """Check the metric names and types with promtool."""
    with urlopen(f"{agent.http}/metrics", timeout=10) as answer:
        done = subprocess.run(
            [PROMTOOL, "check", "metrics"],
            input=answer.read(), capture_output=True, timeout=60, check=False,
        )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


def check_board(prometheus):
    """Check that each query of the dashboard returns data."""
    board = json.loads((DEPLOY / "grafana" / "coterie.json").read_text("utf-8"))
    here = {"$job": "coterie", "$instance": ".*", "$__rate_interval": "5s"}
    for panel in board["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for name, value in here.items():
                expression = expression.replace(name, value)
            assert "$" not in expression
            if panel["title"] in EMPTY_WHEN_HEALTHY or "_limit_" in expression:
                assert prometheus.get("/api/v1/query", query=expression) is not None, expression
            else:
                until(lambda query=expression: prometheus.ask(query))
