"""Creates kernels with a fixed clock."""

from coterie.crdt import HybridClock, ORSet
from coterie.crdt.core.kernel import Kernel


def new_kernel(name: str) -> Kernel:
    return Kernel(name, HybridClock(lambda: 1000), ORSet)
