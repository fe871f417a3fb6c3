"""The client load of the soak test. Each worker repeats one kind of request."""

import json
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from random import Random
from typing import Self
from urllib.parse import urlsplit

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.cli.demo.cluster import Agent

KEYS = 50
"""The number of entries that are overwritten repeatedly. The stored data must not grow."""

LARGE = 20_000
"""The number of entries in the map that is read in full."""

STALLED = 4
"""The number of concurrently stalled readers."""

TIMEOUT = 10.0


class Worker(threading.Thread):
    """Repeats a request at an interval, except while `rest` is held."""

    def __init__(self, step: Callable[[], None], pause: float) -> None:
        super().__init__(name=step.__name__)
        self.step = step
        self.pause = pause
        self.rest = threading.Lock()
        self.ended = threading.Event()

    def run(self) -> None:
        """Repeat the request until stopped. Rejected requests and stopped agents are expected."""
        while not self.ended.wait(self.pause):
            with self.rest, suppress(AgentUnreachableError, AgentProblemError, OSError):
                self.step()


class Load:
    """The clients of all agents, and the acknowledgements that they received."""

    def __init__(
        self, agents: Sequence[Agent], steady: int, seed: int, failed: Callable[[str], None]
    ) -> None:
        """Create the clients. The first `steady` agents never stop, so they must always respond."""
        self.agents = agents
        self._steady = agents[:steady]
        self._failed = failed
        self.done: Counter[str] = Counter()
        self.acknowledged: dict[str, int] = {}
        """The latest value of each entry that two members have acknowledged."""
        self.increments = [0, 0]
        """The numbers of acknowledged and of attempted increments."""
        self._numbers = count(1)
        self._stalled: deque[socket.socket] = deque()
        self._random = {}
        steps = [
            (self.put, 0.02), (self.increment, 0.05), (self.read_all, 0.5), (self.hang_up, 0.1),
            (self.ask_shortly, 0.02), (self.tell, 0.1), (self.query, 0.3), (self.stall, 1.0),
        ]  # fmt: skip
        self.workers = [Worker(step, pause) for step, pause in steps]
        for worker in self.workers:
            self._random[worker.name] = Random(f"{seed} {worker.name}")

    def __enter__(self) -> Self:
        for worker in self.workers:
            worker.start()
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self.workers:
            worker.ended.set()
        for worker in self.workers:
            worker.join()
        self._let_go(0)

    @contextmanager
    def resting(self) -> Iterator[None]:
        """Pause all requests during the block."""
        with ExitStack() as stack:
            for worker in self.workers:
                stack.enter_context(worker.rest)
            self._let_go(0)
            yield

    def fill(self) -> None:
        """Write the large map."""
        for start in range(0, LARGE, 5000):
            part = {f"key-{number:06}": "x" * 40 for number in range(start, start + 5000)}
            with Client(self.agents[0].http, timeout=30) as client:
                client.request("PUT", "v1", "maps", "large", body=json.dumps(part))

    def _any(self) -> Agent:
        return self._random[threading.current_thread().name].choice(self.agents)

    def _client(self) -> Client:
        return Client(self._any().http, timeout=TIMEOUT)

    # Requests.

    def put(self) -> None:
        """Write an entry, and record it once two members have acknowledged it."""
        number = next(self._numbers)
        key = f"{number % KEYS}"
        with self._client() as client:
            query = {"acks": "2", "timeout": "2s"}
            client.request("PUT", "v1", "maps", "kept", key, body=f"{number}", query=query)
        self.acknowledged[key] = number
        self.done["writes"] += 1

    def increment(self) -> None:
        """Increment the counter, retrying with the same idempotency key until there is a
        response.
        """
        self.increments[1] += 1
        headers = {"Idempotency-Key": f"increment {self.increments[1]}"}
        with self._client() as client:
            for _ in range(3):
                with suppress(AgentUnreachableError):
                    query = {"acks": "2", "timeout": "1s"}
                    body = '{"increment": 1}'
                    path = ("v1", "counters", "visits")
                    client.request("POST", *path, body=body, query=query, headers=headers)
                    self.increments[0] += 1
                    self.done["increments"] += 1
                    return

    def read_all(self) -> None:
        """Read the whole large map."""
        with self._client() as client:
            found = len(client.get("v1", "maps", "large")["value"])
        self.done["large reads"] += found == LARGE

    def hang_up(self) -> None:
        """Request the large map, and disconnect before or during the response."""
        with self._connection() as connection:
            connection.sendall(b"GET /v1/maps/large HTTP/1.1\r\nHost: localhost\r\n\r\n")
            if self._random["hang_up"].random() < 0.7:
                connection.recv(1000)
        self.done["answers left"] += 1

    def ask_shortly(self) -> None:
        """Send one request on a new connection."""
        agent = self._any()
        try:
            with Client(agent.http, timeout=TIMEOUT) as client:
                client.get("healthz")
        except AgentUnreachableError as error:
            if agent in self._steady:
                self._failed(str(error))
        self.done["short requests"] += 1

    def tell(self) -> None:
        """Send a broadcast."""
        with self._client() as client:
            body = json.dumps({"topic": "soak", "payload": "x" * 200})
            client.request("POST", "v1", "broadcast", body=body)
        self.done["broadcasts"] += 1

    def query(self) -> None:
        """Send a query to all members, one of which responds."""
        with self._client() as client:
            body = json.dumps({"topic": "soak", "timeout": 0.5})
            answers = client.request("POST", "v1", "query", body=body)["answers"]
        self.done["answers to queries"] += len(answers)

    def stall(self) -> None:
        """Request the log and event streams without reading them."""
        connection = self._connection()
        self._stalled.append(connection)
        connection.sendall(b"GET /v1/monitor HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self._let_go(STALLED)
        self.done["stalled readers"] += 1

    def _connection(self) -> socket.socket:
        parts = urlsplit(self._any().http)
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(TIMEOUT)
        try:
            connection.connect((parts.hostname, parts.port))
        except BaseException:
            connection.close()
            raise
        return connection

    def _let_go(self, most: int) -> None:
        while len(self._stalled) > most:
            self._stalled.popleft().close()

    # Checks.

    def losses(self, agent: Agent) -> Iterator[str]:
        """Return the acknowledged writes that an agent is missing."""
        with Client(agent.http, timeout=TIMEOUT) as client:
            held = client.get("v1", "maps", "kept")["value"]
            visits = client.get("v1", "counters", "visits")["value"]
            large = len(client.get("v1", "maps", "large")["value"])
        for key, number in self.acknowledged.items():
            if held.get(key, 0) < number:
                yield f"{agent.name} has {held.get(key)} under {key}, and {number} was acknowledged"
        least, most = self.increments
        if not least <= visits <= most:
            yield f"{agent.name} counts {visits} visits, and {least} to {most} were made"
        if large != LARGE:
            yield f"{agent.name} has {large} of {LARGE} entries"


def wait_for(holds: Callable[[], bool], seconds: float) -> bool:
    """Return whether a condition becomes true before the timeout."""
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True
