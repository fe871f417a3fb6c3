"""Figures of the channel that need no agents. This is a program that prints them as JSON, and runs
with any release.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from inspect import signature
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, process_time, time_ns
from typing import Any

import trio

from coterie.node import Config, Node
from coterie.node.key_derivation import new_secret
from coterie.sim import Simulation

SIZES = (200, 1200)
"""The bytes of sealed datagrams."""

OVERHEAD = 41
"""What a datagram has more than its plain bytes."""

DATAGRAMS = 20_000
MEMBERS = 100
ENTRIES = 100_000


def main() -> None:
    figures = {"CPU time of 100 simulated members, forming and 60 s after it, s": simulated()}
    for size in SIZES:
        took, sealed = sealing(size - OVERHEAD)
        figures[f"sealed and opened, {size:,} bytes, µs"] = took
        figures[f"bytes around {size - OVERHEAD:,}"] = sealed - (size - OVERHEAD)
    figures[f"start with {ENTRIES:,} entries, from a sealed disk if there are any, s"] = started()
    print(json.dumps(figures))


def simulated() -> float:
    began = process_time()
    simulation = Simulation(nodes=MEMBERS, seed=1)
    simulation.run_until(Simulation.converged, timeout=60)
    simulation.run(60)
    return process_time() - began


def sealing(size: int) -> tuple[float, int]:
    """The microseconds to seal and open that many bytes, and the bytes that are sent."""
    plain = os.urandom(size)
    seal, open_ = members()
    length = len(seal(plain))
    began = perf_counter()
    for _ in range(DATAGRAMS):
        open_(seal(plain))
    return (perf_counter() - began) / DATAGRAMS * 1e6, length


def members() -> tuple[Callable[[bytes], bytes], Callable[[bytes], object]]:
    """How one member seals what it says to another, and how that one opens it."""
    try:
        from coterie.gossip.encryption.secure_channel import Channel
    except ImportError:  # release 0.2.0 seals everything with the secret
        from coterie.gossip.wire.envelope import Sealer

        sealer = Sealer(b"bench", os.urandom)
        return sealer.seal, sealer.open
    one, other = (Channel(b"bench", os.urandom, time_ns) for _ in range(2))
    pair = one.pairs.to(other.pairs.public)
    other.pairs.open_to(other.pairs.to(one.pairs.public))
    pair.answered = True

    def open_(datagram: bytes) -> None:
        _, known, number = other.pairs.open(datagram, other.call_keys)
        other.pairs.take(known, number)

    return lambda plain: one.pairs.seal(pair, plain, b""), open_


def started() -> float:
    """The seconds that a member takes to start with many entries."""
    settings: dict[str, Any] = {"name": "a", "bind": "127.0.0.1:0", "profile": "local"}
    if "disk_key" in signature(Config).parameters:
        settings["disk_key"] = new_secret()
    with TemporaryDirectory() as folder:
        config = Config(data_dir=Path(folder), **settings)
        trio.run(fill, config)
        return trio.run(start, config)


async def fill(config: Config) -> None:
    async with Node(config) as node:
        node.map("carts").update({f"user-{key}": f"value {key}" for key in range(ENTRIES)})
        await node.sync(acks=1, timeout=600)


async def start(config: Config) -> float:
    began = perf_counter()
    async with Node(config):
        return perf_counter() - began


if __name__ == "__main__":
    main()
