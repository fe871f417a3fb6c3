"""Drives a `gossip.Peer` on a real socket and a real disk, under trio.

Start reading at `driver.py`. `writes.py` follows a write from the call to the socket and the disk.

* *Drain*: to read the datagrams that are waiting in the socket, and pass them to the peer.
* *Turn*: one round of the driver's timer task, which calls `Peer.wake`.
"""
