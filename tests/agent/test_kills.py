"""Tests that an agent that is repeatedly killed under load loses no acknowledged write."""

from threading import Event, Thread

import pytest

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from tests.agent.clusters import Cluster
from tests.waiting import until

KEYS = 50


class Writer(Thread):
    """Writes to its own keys in a loop, and records which writes were acknowledged."""

    def __init__(self, http: str, name: str) -> None:
        super().__init__(daemon=True)
        self.http, self.name_ = http, name
        self.acknowledged: dict[str, int] = {}
        self.attempted: dict[str, int] = {}
        self.increments_acknowledged = self.increments_sent = 0
        self.stop = Event()

    def run(self) -> None:
        number = 0
        while not self.stop.is_set():
            try:
                with Client(self.http, timeout=5.0) as client:
                    while not self.stop.is_set():
                        number += 1
                        self._write(client, number)
            except AgentUnreachableError, AgentProblemError:
                self.stop.wait(0.01)

    def _write(self, client: Client, number: int) -> None:
        key = f"{self.name_}-{number % KEYS}"
        self.attempted[key] = number
        client.request("PUT", "v1", "maps", "m", key, body=str(number), query={"acks": "1"})
        self.acknowledged[key] = number
        self.increments_sent += 1
        path, query = ("v1", "counters", self.name_), {"acks": "1"}
        client.request("POST", *path, body='{"increment": 1}', query=query)
        self.increments_acknowledged += 1


@pytest.mark.parametrize(
    "kills", [2, pytest.param(100, marks=[pytest.mark.long, pytest.mark.timeout(900)])]
)
def test_acknowledged_writes_survive_sigkill(kills: int) -> None:
    cluster = Cluster(["killed"])
    try:
        (agent,) = cluster.agents
        agent.start(join=[])
        until(agent.is_ready)
        for _ in range(kills):
            writers = [Writer(agent.http, f"w{number}") for number in range(3)]
            before = {
                w.name_: agent.client.get("v1", "counters", w.name_)["value"] for w in writers
            }
            for writer in writers:
                writer.start()
            until(
                lambda writers=writers: all(
                    writer.increments_acknowledged > 5 for writer in writers
                )
            )
            agent.kill()
            for writer in writers:
                writer.stop.set()
                writer.join(10.0)
            agent.start(join=[])
            until(agent.is_ready)
            stored = agent.client.get("v1", "maps", "m")["value"]
            for writer in writers:
                for key, number in writer.acknowledged.items():
                    assert number <= stored[key] <= writer.attempted[key]
                counted = agent.client.get("v1", "counters", writer.name_)["value"]
                increase = counted - before[writer.name_]
                assert writer.increments_acknowledged <= increase <= writer.increments_sent
    finally:
        cluster.close(keep_logs=False)
