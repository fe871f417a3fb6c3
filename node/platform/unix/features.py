"""What the Unix-only features need."""

import fcntl as fcntl
import resource as resource

IS_UNIX = True
"""Whether the Unix-only features are available. Only the choice of a fallback may test this."""


def require_unix(feature: str, remedy: str) -> None:
    """Raise `StartError` with the alternative `remedy` if this system cannot offer `feature`."""
