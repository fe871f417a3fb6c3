"""Nodes for applications that do not use trio.

The node runs in its own daemon thread (`thread.py`), so that an application that is computing or
blocked is not declared failed. Synchronous calls access the node's memory directly, under a lock
that they share with that thread (`NodeLock`). Calls that wait run in the node's thread.
`base.py` has the methods common to `BlockingNode` and `AsyncioNode`, and `process.py` handles
process exit and forks.
"""
