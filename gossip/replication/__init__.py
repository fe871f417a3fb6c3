"""CRDT replication between members: delta push and pull, range sync, and garbage collection."""
