"""Reads the memory usage and limit of this process's container, from cgroup v1 or v2."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

PROCESS_DIRECTORY = Path("/proc/self")

MAX_LIMIT_BYTES = 2**60
"""Version 1 reports the absence of a limit as a number above this."""


class ContainerMemory(NamedTuple):
    used: int
    """The bytes that all processes of the cgroup use, without the reclaimable page cache."""
    limit: int


class _Layout(NamedTuple):
    """The names that differ between the versions of cgroups."""

    controller: str
    usage_file: str
    limit_file: str
    statistics_prefix: str


_LAYOUTS = {
    "cgroup": _Layout("memory", "memory.usage_in_bytes", "memory.limit_in_bytes", "total_"),
    "cgroup2": _Layout("", "memory.current", "memory.max", ""),
}
"""The layouts by file system type."""


def container_memory() -> ContainerMemory | None:
    """Return the fullest cgroup that contains this process, or None if none has a limit."""
    try:
        readings = [_read(directory, layout) for directory, layout in _enclosing_cgroups()]
    except OSError, ValueError:
        return None
    return max(filter(None, readings), key=lambda memory: memory.used / memory.limit, default=None)


def _enclosing_cgroups() -> Iterator[tuple[Path, _Layout]]:
    """Yield the directories of this process's cgroup and of its visible ancestors."""
    paths: dict[str, Path] = {}
    for line in (PROCESS_DIRECTORY / "cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), Path(name))
    for line in (PROCESS_DIRECTORY / "mountinfo").read_text(errors="replace").splitlines():
        mount, _, file_system = line.partition(" - ")
        layout = _LAYOUTS.get(file_system.partition(" ")[0])
        if layout is not None and layout.controller in paths:
            _, _, _, root, mount_point, *_ = mount.split()
            path = paths[layout.controller]
            # A container usually sees only its own part of the hierarchy.
            relative = path.relative_to(root) if path.is_relative_to(root) else Path()
            for directory in (relative, *relative.parents):
                yield mount_point / directory, layout


def _read(directory: Path, layout: _Layout) -> ContainerMemory | None:
    try:
        limit = int((directory / layout.limit_file).read_text())
        used = int((directory / layout.usage_file).read_text())
    except OSError, ValueError:
        # The cgroup has no memory controller, or its limit is "max".
        return None
    with suppress(OSError):
        page_cache = rf"(?m)^{layout.statistics_prefix}(?:in)?active_file (\d+)$"
        used -= sum(map(int, re.findall(page_cache, (directory / "memory.stat").read_text())))
    return ContainerMemory(max(0, used), limit) if 0 < limit < MAX_LIMIT_BYTES else None
