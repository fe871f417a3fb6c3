"""Cuts the power of real file systems, and checks that a member keeps what it has confirmed.

A scenario's workload runs once, on loop devices that log every write and every flush of the drive's
cache. The workload adds *facts* to the same log, which say what it has confirmed to its user. A
*cut* rebuilds the disks as a power failure just before one flush would leave them. A *torn* cut
also keeps a random part of the writes since the previous flush. The disks are then mounted, which
replays their journals, and a new process must find all facts on them.

    python -m tests.power_failures [SCENARIO ...] [--fs NAME] [--cuts N] [--seed N] [--plant BUG]

That needs Linux, root, FUSE and loop devices. Only `sandbox.py` and the tests can be imported on
every system.
"""
