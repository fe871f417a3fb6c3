"""Wrappers for the CRDT libraries that coterie is compared with.

Both libraries are written in Rust with Python bindings, are designed for text and trees, and keep
the full history, which coterie does not. Each method contains a complete loop with no coterie code,
so the measured time is what the library's users would see. Install the libraries with `pip install
-e '.[bench]'`; otherwise their columns show "not installed".
"""

from collections.abc import Callable, Iterable
from importlib import import_module

from coterie.bench.measure import Prepare, Run

Pair = tuple[str, str]


class Pycrdt:
    """pycrdt: Yrs, the Rust port of Yjs."""

    NAME = "pycrdt"

    def __init__(self) -> None:
        pycrdt = import_module(self.NAME)
        self._doc = pycrdt.Doc(client_id=1)
        self._map = self._doc.get("m", type=pycrdt.Map)

    def put_each(self, pairs: Iterable[Pair]) -> None:
        """Set each entry in its own transaction, and read each update as bytes."""
        subscription = self._doc.observe(lambda event: event.update)
        entries = self._map
        for key, value in pairs:
            entries[key] = value
        self._doc.unobserve(subscription)

    def put_all(self, pairs: Iterable[Pair]) -> None:
        """Set entries in one transaction."""
        entries = self._map
        with self._doc.transaction():
            for key, value in pairs:
                entries[key] = value

    def read(self, keys: Iterable[str]) -> None:
        entries = self._map
        for key in keys:
            entries[key]

    def state(self) -> bytes:
        """Return the full state, encoded as an update to an empty document."""
        return bytes(self._doc.get_update())

    def apply(self, state: bytes) -> None:
        self._doc.apply_update(state)

    def digest(self) -> bytes:
        return bytes(self._doc.get_state())

    def delta_since(self, digest: bytes) -> bytes:
        return bytes(self._doc.get_update(digest))


class Loro:
    """loro, which can also drop its history."""

    NAME = "loro"

    def __init__(self) -> None:
        self._loro = import_module(self.NAME)
        self._doc = self._loro.LoroDoc()
        self._doc.peer_id = 1
        self._map = self._doc.get_map("m")

    def put_all(self, pairs: Iterable[Pair]) -> None:
        """Set entries in one transaction."""
        insert = self._map.insert
        for key, value in pairs:
            insert(key, value)
        self._doc.commit()

    def read(self, keys: Iterable[str]) -> None:
        get = self._map.get
        for key in keys:
            get(key)

    def increment_each(self, times: int) -> None:
        """Increment a counter `times` times, with one transaction per increment."""
        increment = self._doc.get_counter("c").increment
        commit = self._doc.commit
        for _ in range(times):
            increment(1)
            commit()

    def state(self) -> bytes:
        """Return a snapshot that includes the history."""
        return self._export(self._loro.ExportMode.Snapshot())

    def shallow_state(self) -> bytes:
        """Return a snapshot without history, which replicas with older states cannot merge."""
        return self._export(self._loro.ExportMode.ShallowSnapshot(self._doc.oplog_frontiers))

    def digest(self) -> bytes:
        return bytes(self._doc.oplog_vv.encode())

    def delta_since(self, digest: bytes) -> bytes:
        version_vector = self._loro.VersionVector.decode(digest)
        return self._export(self._loro.ExportMode.Updates(version_vector))

    def _export(self, mode: object) -> bytes:
        return bytes(self._doc.export(mode))


def with_library[L: (Pycrdt, Loro), T](
    library: type[L], action: Callable[[L], T]
) -> tuple[str, T | None]:
    """Return the library's name and the result of `action` on a new document.

    The result is None if the library is not installed.
    """
    try:
        import_module(library.NAME)
    except ImportError:
        return library.NAME, None
    return library.NAME, action(library())


def library_runs[L: (Pycrdt, Loro)](
    library: type[L], use: Callable[[L], Run]
) -> tuple[str, Prepare | None]:
    """Return the library's name and runs that each use a new document.

    The runs are None if the library is not installed.
    """
    return with_library(library, lambda _: lambda: use(library()))
