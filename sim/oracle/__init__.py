"""A black-box oracle: computes from the operations of clients what each member may read.

The oracle knows nothing about leaves, lanes, tombstones or logs. Its inputs are the operations that
clients performed, the values that they read, and receipts. A receipt says that a member holds an
operation; it is the acknowledgement that `sync` waits for. `histories` has the semantics of the
types, and `checker` records the operations and compares the members with them.
"""
