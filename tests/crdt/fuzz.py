"""Fuzzes the decoders: any input must yield a valid value or `CrdtError`. Run with `make fuzz`.

The seed corpus consists of real encodings: states and deltas of every type, and store messages. The
fuzzer mutates them, guided by line coverage of `crdt`. It requires atheris, which is not a
dependency (see the Makefile). Without atheris, this module prints a hint and exits.
"""

import resource
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from coterie.crdt import CrdtError, Delta, Replicated, Store
from coterie.crdt.core.codec import encode
from coterie.crdt.core.schema import TYPES
from coterie.crdt.store.formats import STORE, decode_fragment
from tests.crdt import messages
from tests.crdt.fuzz_seeds import clock, mutate_structure, seeds

MAX_MEMORY_BYTES = 2 * 1024**3
"""Address space limit, far above what a small input may need. The fuzzer uses a tenth of it."""

MAX_INPUT_BYTES = 4096


def state(kind: type[Replicated], data: bytes) -> None:
    """Check that a decoded full state is valid, round-trips, and merges idempotently."""
    try:
        value = kind.from_bytes(data, "x", clock=clock())
    except CrdtError:
        return
    _assert_valid(value)
    reloaded = kind.from_bytes(value.to_bytes(), "y", clock=clock())
    assert reloaded.to_bytes() == value.to_bytes()
    reloaded.merge(value)
    assert not reloaded.merge(value)


def delta(data: bytes) -> None:
    """Check that a decoded delta of any type round-trips and merges idempotently."""
    try:
        change = Delta.from_bytes(data)
    except CrdtError:
        return
    assert Delta.from_bytes(change.to_bytes()) == change
    value: Any = TYPES[change.kind]("x", clock=clock())
    value.merge(change)
    assert not value.merge(change)
    assert not value.merge(change.join(change))
    _assert_valid(value)


def message(data: bytes) -> None:
    """Check that a decoded store message merges idempotently and can be forwarded."""
    try:
        fragment = decode_fragment(data)
    except CrdtError:
        return
    assert decode_fragment(encode(STORE, fragment))[:3] == fragment[:3]
    if fragment.complete:
        return
    store = Store("x", clock())
    store.join(fragment)
    assert not store.join(fragment)
    store.check()
    _check_forwarding(store)
    for name, kind in [*store.types()]:
        _assert_valid(store.open(name, kind))


def _check_forwarding(store: Store) -> None:
    other, has_more = Store("y", clock()), True
    while has_more:
        keys, has_more = store.missing_updates(other.context)
        other.join(decode_fragment(messages.message(store, keys)))
    assert {*other.entries} <= {*store.entries}


def _assert_valid(value: Replicated) -> None:
    value._kernel.check()
    assert value.value is not ...
    assert value.residue >= 0


def check(data: bytes) -> None:
    """Feed `data` to all three decoders."""
    delta(data)
    message(data)
    # The first three bytes are the format version, the array header and the kind.
    kind = TYPES.get(data[2]) if len(data) > 2 else None
    if kind is not None:
        state(kind, data)


def fuzz(corpus: str, seconds: str) -> None:
    """Run the fuzzer. Never returns: it exits the process on timeout or on the first finding."""
    import atheris  # type: ignore[import-not-found,import-untyped,unused-ignore]

    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    atheris.instrument_all()
    options = [f"-max_total_time={seconds}", f"-max_len={MAX_INPUT_BYTES}", "-timeout=5"]
    options += ["-print_final_stats=1", "-rss_limit_mb=1024"]

    def mutate(data: bytes, max_size: int, seed: int) -> bytes:
        random = Random(seed)
        if random.random() < 0.2:
            return atheris.Mutate(data, len(data))  # type: ignore[no-any-return]
        return mutate_structure(data, random)[:max_size]

    atheris.Setup([sys.argv[0], *options, corpus], check, custom_mutator=mutate)
    atheris.Fuzz()


def main(seconds: str = "60") -> int:
    """Fuzz for `seconds` in a subprocess, because the fuzzer exits abruptly.

    Failing inputs are written to the working directory.
    """
    if find_spec("atheris") is None:
        print(
            "atheris is not installed; run `make fuzz`, which installs it if a wheel is available"
        )
        return 1
    with TemporaryDirectory() as corpus:
        for number, data in enumerate(dict.fromkeys(seeds())):
            (Path(corpus) / f"{number:05}").write_bytes(data)
        command = [sys.executable, "-m", "tests.crdt.fuzz", "fuzz", corpus, seconds]
        return subprocess.run(command, check=False).returncode


if __name__ == "__main__":
    if sys.argv[1:2] == ["fuzz"]:
        fuzz(*sys.argv[2:])
    sys.exit(main(*sys.argv[1:]))
