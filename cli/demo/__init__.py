"""``coterie demo``: a real cluster on this machine, with a crash, a restart and a partition.

`story` has the steps, `cluster` the processes, `workload` the data, `screen` the output.
"""

from coterie.cli.demo.scenario import run

__all__ = ["run"]
