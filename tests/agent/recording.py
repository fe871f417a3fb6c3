"""Runs agents behind a UDP relay that records their datagrams."""

import os
import selectors
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from coterie.agent.client import Client
from coterie.cli.demo.cluster import READY_LINE_PATTERN, spawn_agent
from tests.ports import reserve_port
from tests.waiting import until

MAX_DATAGRAM_BYTES = 2**16

AGENT_HOST = "127.0.0.2"
"""The agents listen on this address, with the same ports that the relay uses on 127.0.0.1."""


class Recorded(NamedTuple):
    """A datagram that went through the relay."""

    sender: str
    receiver: str
    datagram: bytes


class Relay(threading.Thread):
    """A UDP proxy with one port per agent, which that agent advertises as its own address.

    A datagram that arrives on an agent's port is forwarded to that agent from the sender's port.
    """

    def __init__(self, names: str) -> None:
        if sys.platform != "linux":
            pytest.skip(f"only Linux has {AGENT_HOST} by default")
        super().__init__(name="relay", daemon=True)
        self.recorded: list[Recorded] = []
        self.ports = {name: socket.socket(type=socket.SOCK_DGRAM) for name in names}
        for port in self.ports.values():
            port.bind(("127.0.0.1", reserve_port()))
        self.agents: dict[str, tuple[str, int]] = {}
        """The real address of each agent."""
        self._stop_reader, self._stop_writer = os.pipe()

    def address(self, name: str) -> str:
        """Return the advertised address of the agent `name`."""
        host, port = self.ports[name].getsockname()
        return f"{host}:{port}"

    def run(self) -> None:
        """Forward datagrams until `close` is called."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._stop_reader, selectors.EVENT_READ)
            for name, port in self.ports.items():
                selector.register(port, selectors.EVENT_READ, name)
            while True:
                for key, _ in selector.select():
                    if key.data is None:
                        return
                    self._forward(key.data)

    def _forward(self, receiver: str) -> None:
        datagram, source = self.ports[receiver].recvfrom(MAX_DATAGRAM_BYTES)
        sender = next((name for name, at in self.agents.items() if at == source), None)
        if sender is not None:
            self.recorded.append(Recorded(sender, receiver, datagram))
            self.send(sender, receiver, datagram)

    def send(self, sender: str, receiver: str, datagram: bytes) -> None:
        """Send `datagram` to `receiver` so that it appears to come from `sender`."""
        if receiver in self.agents:
            self.ports[sender].sendto(datagram, self.agents[receiver])

    def close(self) -> None:
        os.close(self._stop_writer)
        self.join()
        os.close(self._stop_reader)
        for port in self.ports.values():
            port.close()


class Member:
    """An agent behind the relay."""

    def __init__(self, name: str, directory: Path, relay: Relay) -> None:
        self.name, self.directory, self.relay = name, directory, relay
        self.process: subprocess.Popen[bytes] | None = None
        self.client = Client()
        self.log = directory / f"{name}.log"

    def start(self, *join: str) -> None:
        advertised = self.relay.address(self.name)
        bound = advertised.replace("127.0.0.1", AGENT_HOST)
        # With the local profile, a short pause of the host would raise an incarnation.
        options = ["--name", self.name, "--profile", "lan", "--bind", bound]
        options += ["--data-dir", ":memory:"]
        options += ["--advertise", advertised, "--http", "127.0.0.1:0"]
        options += ["--secret-file", str(self.directory / "secret")]
        options += ["--join", *map(self.relay.address, join)] if join else []
        self.relay.agents[self.name] = AGENT_HOST, int(bound.rpartition(":")[2])
        with self.log.open("wb") as log:
            self.process = spawn_agent(log, *options)
        until(lambda: READY_LINE_PATTERN.search(self.log.read_text()))
        match = READY_LINE_PATTERN.search(self.log.read_text())
        assert match is not None
        self.client = Client(match[2], timeout=30)

    def stop(self) -> None:
        if self.process is not None:
            self.client.close()
            self.process.kill()
            self.process.wait()
            assert self.process.stdin is not None
            self.process.stdin.close()
            self.process = None
            del self.relay.agents[self.name]

    def statistics(self) -> Any:
        return self.client.get("v1", "status")["statistics"]

    def dropped(self) -> int:
        """Return the number of datagrams that the agent has dropped."""
        return sum(self.statistics()["dropped"].values())

    def member_table(self) -> dict[str, tuple[str, int]]:
        """Return the state and incarnation of each member, as seen by this agent."""
        members = self.client.get("v1", "members")["members"]
        return {member["name"]: (member["state"], member["incarnation"]) for member in members}

    def states(self) -> dict[str, str]:
        return {name: state for name, (state, _) in self.member_table().items()}
