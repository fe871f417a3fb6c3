"""Nodes for programs that do not run trio.

The node runs in a daemon thread of its own (`thread.py`), so that a program that computes or
blocks is not taken for dead. Plain calls read and write its memory directly, in turns with that
thread (`../owner.py`); what waits is carried out there. `host.py` has the calls that `BlockingNode`
and `AsyncioNode` share, `process.py` what concerns the end and the forks of a program.
"""
