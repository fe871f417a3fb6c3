"""Prints the encryption measurements that need no agents, as JSON. Runs with any release.

The output maps each label to a value and a unit.
"""

from __future__ import annotations

import json
import os
from base64 import b64encode
from collections.abc import Callable
from inspect import signature
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, process_time, time_ns
from typing import Any

import trio

from coterie.node import Config, Node
from coterie.sim import Simulation

SIZES = (200, 1200)
"""Sizes of the encrypted datagrams, in bytes."""

OVERHEAD_BYTES = 41
"""Bytes that encryption adds to the plaintext."""

DATAGRAMS = 20_000
MEMBERS = 100
ENTRIES = 100_000


def main() -> None:
    label = "CPU time of 100 simulated members, cluster formation plus 60 s"
    measurements = {label: (simulation_cpu_seconds(), "s")}
    for size in SIZES:
        payload_size = size - OVERHEAD_BYTES
        microseconds, encrypted_size = measure_encryption(payload_size)
        measurements[f"encrypt and decrypt {size:,} bytes"] = microseconds, "µs"
        overhead = encrypted_size - payload_size
        measurements[f"overhead for a payload of {payload_size:,} bytes"] = overhead, "B"
    label = f"startup with {ENTRIES:,} entries, encrypted at rest if supported"
    measurements[label] = startup_seconds(), "s"
    print(json.dumps(measurements))


def simulation_cpu_seconds() -> float:
    started_at = process_time()
    simulation = Simulation(nodes=MEMBERS, seed=1)
    simulation.run_until(Simulation.converged, timeout=60)
    simulation.run(60)
    return process_time() - started_at


def measure_encryption(size: int) -> tuple[float, int]:
    """Return the microseconds to encrypt and decrypt `size` bytes, and the encrypted size."""
    plaintext = os.urandom(size)
    encrypt, decrypt = session_functions()
    encrypted_size = len(encrypt(plaintext))
    started_at = perf_counter()
    for _ in range(DATAGRAMS):
        decrypt(encrypt(plaintext))
    return (perf_counter() - started_at) / DATAGRAMS * 1e6, encrypted_size


def session_functions() -> tuple[Callable[[bytes], bytes], Callable[[bytes], object]]:
    """Return one member's encrypt function and the other member's matching decrypt function."""
    try:
        from coterie.gossip.encryption.secure_channel import SecureChannel
    # Release 0.2.0 encrypts everything directly with the cluster secret.
    except ImportError:
        from coterie.gossip.wire.envelope import Sealer

        sealer = Sealer(b"bench", os.urandom)
        return sealer.seal, sealer.open
    sender, receiver = (SecureChannel(b"bench", os.urandom, time_ns) for _ in range(2))
    session = sender.sessions.session_for(receiver.sessions.public)
    receiver.sessions.authorize(receiver.sessions.session_for(sender.sessions.public))
    session.is_established = True

    def decrypt(datagram: bytes) -> None:
        _, inbound, sequence = receiver.sessions.open(datagram, receiver.join_keys)
        receiver.sessions.accept(inbound, sequence)

    return lambda plaintext: sender.sessions.seal(session, plaintext, b""), decrypt


def startup_seconds() -> float:
    """Return the startup time in seconds of a member with many stored entries."""
    settings: dict[str, Any] = {"name": "a", "bind": "127.0.0.1:0", "profile": "local"}
    if "disk_key" in signature(Config).parameters:
        settings["disk_key"] = b64encode(os.urandom(32)).decode()
    with TemporaryDirectory() as directory:
        config = Config(data_dir=Path(directory), **settings)
        trio.run(fill, config)
        return trio.run(start, config)


async def fill(config: Config) -> None:
    async with Node(config) as node:
        node.map("carts").update({f"user-{key}": f"value {key}" for key in range(ENTRIES)})
        await node.sync(acks=1, timeout=600)


async def start(config: Config) -> float:
    started_at = perf_counter()
    async with Node(config):
        return perf_counter() - started_at


if __name__ == "__main__":
    main()
