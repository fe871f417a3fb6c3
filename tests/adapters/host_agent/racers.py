"""Readers and writers for a worker of `shop`. They share a file with the acknowledged versions."""

import mmap
import random
from pathlib import Path

from coterie.adapters import dispatch
from coterie.adapters.shared_values import SharedValues

CACHE, SESSIONS = "django cache", "django sessions"
KEYS = 8
"""The even keys are cached values, and the odd keys are sessions."""
STOP = KEYS
"""The index in the file that tells the racers to return."""


def open_versions(directory="."):
    with Path(directory, "versions").open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


def value_of(key, version):
    return f"{key} {version};" * (1 + version * 7919 % 9000)


def write(keys):
    # Both kinds of write wait for the disk, so a kill loses no acknowledged version.
    values, versions = SharedValues(CACHE, wait=True), open_versions()
    while not versions[STOP]:
        key = random.choice(keys)
        value = value_of(key, version := versions[key] + 1)
        if key % 2:
            dispatch.run("sessions.save", SESSIONS, f"{key}", value, 600, None)
        else:
            values.put(f"{key}", value, 600)
        versions[key] = version


def read():
    """Check every read, and return how many of them shared memory has served."""
    values, versions, hits = SharedValues(CACHE), open_versions(), 0
    while not versions[STOP]:
        acknowledged = versions[key := random.randrange(KEYS)]
        if key % 2:
            value = dispatch.peek(SESSIONS, f"{key}")
        elif type(value := values.get_nowait(f"{key}")) is not str:
            value = None
        hits += value is not None
        if value is None:
            value = dispatch.run("sessions.find", SESSIONS, f"{key}") if key % 2 else None
            value = value or values.get(f"{key}", value_of(key, 0))
        version = int(value.partition(";")[0].split()[1])
        assert value == value_of(key, version), f"torn or foreign: {value[:20]} for key {key}"
        assert version >= acknowledged, f"stale: version {version} after {acknowledged}"
    return hits
