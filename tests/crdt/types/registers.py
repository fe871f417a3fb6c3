"""Creates registers with a fixed clock."""

from typing import Any

from coterie.crdt import HybridClock, LWWRegister, MVRegister

Register = LWWRegister | MVRegister


def new_register(kind: type[Register], name: str, now: int = 1000) -> Any:
    return kind(name, clock=HybridClock(lambda: now))
