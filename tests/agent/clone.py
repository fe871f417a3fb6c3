"""An agent of a machine that was copied: each copy draws the same random numbers."""

import runpy
from random import Random

from coterie.node.system import Machine

drawn = Random(1)
Machine.entropy = lambda _, size: drawn.randbytes(size)
runpy.run_module("coterie.cli.child_agent", run_name="__main__")
