"""Runs an agent as if on a cloned VM: every instance draws the same random numbers."""

import runpy
from random import Random

from coterie.node.system import System

rng = Random(1)
System.entropy = lambda _, size: rng.randbytes(size)
runpy.run_module("coterie.cli.child_agent", run_name="__main__")
