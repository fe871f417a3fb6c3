"""`coterie demo`: runs a real cluster on this host through a crash, a restart and a partition.

`scenario` has the steps and their output, `cluster` manages the agent processes, and `workload`
writes and checks the data.
"""

from coterie.cli.demo.scenario import run

__all__ = ["run"]
