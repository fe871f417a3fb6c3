"""Checks of sharded maps. `checker` is the entry point, and gives an overview.

Writes are numbered in the order in which they start. A put stores its number as its value, so the
result of a read identifies a write. A shard replica has received a write if the write's dot is in
`replica.seen`. A set of shards is a bit mask.

* *Propagated write*: a write that every read must reflect, because all members have been connected
  for `MAX_PROPAGATION_NS` after its acknowledgement.
"""
