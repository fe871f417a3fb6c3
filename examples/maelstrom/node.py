#!/usr/bin/env python3
"""A node for the Maelstrom distributed systems workbench: https://github.com/jepsen-io/maelstrom

    maelstrom test -w g-set --bin examples/maelstrom/node.py --nemesis partition -- g-set

The `broadcast`, `g-counter` and `pn-counter` workloads are also supported. A `Peer` does no I/O, so
this driver can carry its datagrams over Maelstrom's network, as JSON on standard input and output.
"""

import json
import os
import sys
import time
from base64 import b64decode, b64encode
from random import Random
from select import select
from typing import Any

from coterie.crdt import GCounter, ORSet, PNCounter
from coterie.gossip import Address, Peer, Timing, Transmit

WORKLOADS: dict[str, tuple[Any, str]] = {
    "broadcast": (ORSet, "messages"),
    "g-set": (ORSet, "value"),
    "g-counter": (GCounter, "value"),
    "pn-counter": (PNCounter, "value"),
}
"""For each workload, the CRDT type and the field that holds the value in a read response."""


class Node:
    """A peer and the CRDT that Maelstrom's clients update and read."""

    def __init__(self, workload: str, name: str, names: list[str]) -> None:
        self.name = name
        self.names = names
        self.peer = Peer(
            name=name,
            address=self.address(name),
            secret=b"",
            wall=time.time_ns,
            random=Random(),
            entropy=os.urandom,
            timing=Timing.local(),
        )
        kind, self.key = WORKLOADS[workload]
        self.value: Any = self.peer.open_value(workload, kind)
        self.peer.start(time.monotonic_ns(), join=[self.address(other) for other in names])

    def address(self, name: str) -> Address:
        """Map a Maelstrom node name to an address, using its position in the list as the port."""
        return Address("127.0.0.1", 1 + self.names.index(name))

    def receive(self, source: str, body: dict[str, Any]) -> None:
        """Process a datagram from another node, or respond to a client request."""
        if body["type"] == "datagram":
            datagram = b64decode(body["datagram"])
            self.peer.receive(datagram, self.address(source), time.monotonic_ns())
        else:
            self.send(source, self.handle_request(body) | {"in_reply_to": body["msg_id"]})

    def handle_request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a client request and return the response. Changes replicate asynchronously."""
        match request:
            case {"type": "read"}:
                return {"type": "read_ok", self.key: self.value.value}
            case {"type": "broadcast", "message": element} | {"type": "add", "element": element}:
                self.value.add(element)
            case {"type": "add", "delta": delta} if delta < 0:
                self.value.decrement(-delta)
            case {"type": "add", "delta": delta}:
                self.value.increment(delta)
            case {"type": "init" | "topology"}:
                # Members choose their own gossip targets, so the topology is ignored.
                pass
            case _:
                return {"type": "error", "code": 10, "text": "not supported"}
        return {"type": f"{request['type']}_ok"}

    def send(self, to: str, body: dict[str, Any]) -> None:
        """Write a message to Maelstrom's network."""
        message = {"src": self.name, "dest": to, "body": body}
        # JSON has no sets, so encode them as lists.
        print(json.dumps(message, default=list))

    def perform(self) -> None:
        """Send the peer's datagrams. The other effects are membership events, which are not
        needed.
        """
        for effect in self.peer.effects():
            if isinstance(effect, Transmit):
                datagram = b64encode(effect.datagram).decode()
                to = self.names[effect.destination.port - 1]
                self.send(to, {"type": "datagram", "datagram": datagram})
        sys.stdout.flush()


def main(workload: str) -> None:
    """Drive a node until standard input is closed."""
    node: Node | None = None
    timeout = None
    rest = b""
    while True:
        if not select([0], [], [], timeout)[0] and node is not None:
            node.peer.wake(time.monotonic_ns())
        elif part := os.read(0, 65536):
            *lines, rest = (rest + part).split(b"\n")
            for message in map(json.loads, lines):
                source = message["src"]
                body = message["body"]
                if body["type"] == "init":
                    node = Node(workload, body["node_id"], body["node_ids"])
                # Join requests that arrive before "init" are dropped. Their senders retry.
                if node is not None:
                    node.receive(source, body)
        else:
            return
        if node is not None:
            node.perform()
            wake_at = node.peer.next_wake
            timeout = None if wake_at is None else max(0, wake_at - time.monotonic_ns()) / 1e9


if __name__ == "__main__":
    main(sys.argv[1])
