"""Which values are unpickled by the processes that read them.

To unpickle bytes can run any code. The back ends for caches do it with those in their own maps, as
the frameworks' own back ends do. So only a member may write bytes there: the interfaces of an agent
refuse them, and a restore leaves them out unless a member made the backup.
"""

from __future__ import annotations

from typing import Any

CACHELIB, DJANGO = "cachelib", "django cache"
"""The first words in the names of these maps."""


def is_unpickled(name: str, value: Any) -> bool:
    """Whether a back end unpickles this value, if it is in the map of this name."""
    return type(value) is bytes and f"{name} ".startswith((f"{CACHELIB} ", f"{DJANGO} "))
