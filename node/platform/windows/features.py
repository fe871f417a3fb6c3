"""Refuses the Unix-only features."""

from typing import Any, NoReturn

from coterie.node.errors import StartError

IS_UNIX = False


def require_unix(feature: str, remedy: str) -> None:
    raise StartError(f"Windows does not support {feature}", remedy=remedy)


class _MissingModule:
    """Stands in for a module of Unix, so that the modules of the host agent can be imported."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"{name} needs Linux or macOS")


fcntl: Any = _MissingModule()
resource: Any = _MissingModule()
