"""CRDT replication between members: delta push and pull, range sync, and garbage collection.

An update reaches a member in one of three ways. Each is the fallback of the previous one:

1. The writer pushes the update directly to all members.
2. Every probe carries a hash of the sender's causal context. If the hashes differ, the two members
   exchange their contexts, and the member that is behind pulls exactly what it is missing from the
   other's update log.
3. If the log no longer has those updates, a range sync compares the hashes of key ranges.

A converged cluster sends no replication traffic at all. Messages may be lost, duplicated or
reordered, because merging is idempotent and commutative. Start reading at `replication.py`, which
assembles the parts. `docs/explanation/replication.md` gives the reasons for the design.

Terms:

* *Site*: a group of members that are near each other, as measured by their round-trip times. The
  other members of a member's site are its neighbors.
"""
