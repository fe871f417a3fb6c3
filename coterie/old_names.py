"""Keeps the import paths of earlier releases working, as aliases of the current modules."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import Any

MOVED = {
    "coterie.node.client": "coterie.agent.client",
    "coterie.node.command": "coterie.cli.command",
    "coterie.node.config": "coterie.node.configuration.config",
    "coterie.node.grpc": "coterie.agent.grpc",
    "coterie.node.grpc.stubs": "coterie.agent.grpc.stubs",
    "coterie.node.grpc.values": "coterie.agent.grpc.values",
}
"""The current path of each moved module. Importing `coterie.node` installs the finder. A link
remains at `node/grpc/coterie.proto`, because users generate clients from that file.
"""

TOP_LEVEL = ("crdt", "gossip", "node", "sim")
"""Former top-level packages. The stubs in `last_on_path/` install their finder."""

LAST_ON_PATH = ("coterie", "last_on_path")


class _Loader:
    """Returns the existing module for an alias. A second copy would have distinct classes."""

    def create_module(self, spec: ModuleSpec) -> Any:
        module = import_module(MOVED.get(spec.name) or f"coterie.{spec.name}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: Any) -> None:
        # Restore the module's own spec, which importlib has replaced.
        module.__spec__ = module.__spec__.loader_state

    # `python -m node.command` needs this method.
    def get_code(self, name: str) -> Any:
        spec = import_module(MOVED.get(name) or MOVED.get(f"coterie.{name}") or f"coterie.{name}")
        return spec.__spec__.loader.get_code(spec.__name__)  # type: ignore[union-attr]


class _Moved(_Loader):
    """Finds the modules in `MOVED`."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]


class _TopLevel(_Loader):
    """Resolves `node` to `coterie.node`, unless another distribution or project provides `node`."""

    def find_spec(self, name: str, _path: Any = None, target: Any = None) -> ModuleSpec | None:
        package, inner, _ = name.partition(".")
        if package not in TOP_LEVEL:
            return None
        # Resolve a submodule only if its package is the alias.
        if inner:
            from importlib.util import find_spec

            ours = sys.modules.get(package) is sys.modules.get(f"coterie.{package}")
            found = ours and find_spec(f"coterie.{name}")
            return ModuleSpec(name, self) if found else None  # type: ignore[arg-type]
        elsewhere = [each for each in sys.path if _last_parts(each) != LAST_ON_PATH]
        for finder in sys.meta_path:
            spec = None if finder is self else finder.find_spec(name, elsewhere, target)
            if spec is not None and (spec.origin or _has_python(spec)):
                return spec
        return ModuleSpec(name, self)  # type: ignore[arg-type]


def _last_parts(path: str) -> tuple[str, ...]:
    from pathlib import Path

    return Path(path).parts[-2:]


def _has_python(spec: Any) -> bool:
    """Return whether a namespace package contains Python files, unlike a data directory."""
    from pathlib import Path

    return any(next(Path(each).rglob("*.py"), None) for each in spec.submodule_search_locations)


def find_top_level() -> None:
    """Make `node`, `crdt`, `gossip` and `sim` importable as top-level packages."""
    if not any(type(finder) is _TopLevel for finder in sys.meta_path):
        sys.meta_path.insert(0, _TopLevel())


sys.meta_path.insert(0, _Moved())
