"""Implements `Node.erase`, which removes data from the memory and the disk of every member.

Start reading at `coordinator.py`.

* *Wipe*: to remove the bytes of erased values from a member's update log and files.
* *Erasure pass*: one query that makes every member remove sharded entries from its shard replicas.
  The pass is clean if no member finds any.
* *Cleared member*: a member that has responded to a clean erasure pass.
* *Erasure order*: a replicated entry that makes a member erase sharded entries when it returns.
* *Erasure selector*: a pattern that matches the stored keys of the sharded entries to erase.
* *Unnamed map*: a sharded map of which a member knows only the hash of the name. A prefix of names
  cannot select it.
"""
