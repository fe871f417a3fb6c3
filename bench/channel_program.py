"""Prints the encryption measurements that need no agents, as JSON. Runs with any release."""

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
from coterie.node.configuration.key_derivation import new_secret
from coterie.sim import Simulation

SIZES = (200, 1200)
"""Sizes of the encrypted datagrams, in bytes."""

OVERHEAD = 41
"""Bytes that encryption adds to the plaintext."""

DATAGRAMS = 20_000
MEMBERS = 100
ENTRIES = 100_000


def main() -> None:
    measurements = {
        "CPU time of 100 simulated members, cluster formation plus 60 s, s": simulated()
    }
    for size in SIZES:
        took, sealed = sealing(size - OVERHEAD)
        measurements[f"encrypt and decrypt {size:,} bytes, µs"] = took
        measurements[f"overhead for a payload of {size - OVERHEAD:,} bytes, B"] = sealed - (
            size - OVERHEAD
        )
    measurements[f"startup with {ENTRIES:,} entries, encrypted at rest if supported, s"] = started()
    print(json.dumps(measurements))


def simulated() -> float:
    began = process_time()
    simulation = Simulation(nodes=MEMBERS, seed=1)
    simulation.run_until(Simulation.converged, timeout=60)
    simulation.run(60)
    return process_time() - began


def sealing(size: int) -> tuple[float, int]:
    """Return the microseconds to encrypt and decrypt `size` bytes, and the encrypted size."""
    plain = os.urandom(size)
    seal, open_ = members()
    length = len(seal(plain))
    began = perf_counter()
    for _ in range(DATAGRAMS):
        open_(seal(plain))
    return (perf_counter() - began) / DATAGRAMS * 1e6, length


def members() -> tuple[Callable[[bytes], bytes], Callable[[bytes], object]]:
    """Return one member's encrypt function and the other member's matching decrypt function."""
    try:
        from coterie.gossip.encryption.secure_channel import SecureChannel
    # Release 0.2.0 encrypts everything directly with the cluster secret.
    except ImportError:
        from coterie.gossip.wire.envelope import Sealer

        sealer = Sealer(b"bench", os.urandom)
        return sealer.seal, sealer.open
    one, other = (SecureChannel(b"bench", os.urandom, time_ns) for _ in range(2))
    pair = one.sessions.session_for(other.sessions.public)
    other.sessions.authorize(other.sessions.session_for(one.sessions.public))
    pair.is_established = True

    def open_(datagram: bytes) -> None:
        _, known, number = other.sessions.open(datagram, other.join_keys)
        other.sessions.accept(known, number)

    return lambda plain: one.sessions.seal(pair, plain, b""), open_


def started() -> float:
    """Return the startup time in seconds of a member with many stored entries."""
    settings: dict[str, Any] = {"name": "a", "bind": "127.0.0.1:0", "profile": "local"}
    if "disk_key" in signature(Config).parameters:
        settings["disk_key"] = new_secret()
    with TemporaryDirectory() as directory:
        config = Config(data_dir=Path(directory), **settings)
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
