"""The Unix-only modules that a node needs.

On other platforms, importing this module raises the one error that explains the limitation. Every
module that needs Unix at import time imports this module, so no other error can come first.
"""

try:
    import fcntl
    import pwd
    import resource
    from os import register_at_fork
except ImportError:
    raise ImportError(
        "a node runs on Linux and macOS, but not on Windows; try: use WSL, or connect to an agent"
        " on another host",
        name=__name__,
    ) from None

__all__ = ["fcntl", "pwd", "register_at_fork", "resource"]
