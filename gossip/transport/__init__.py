"""The congestion-controlled transport that carries all data between members.

Within a host, one large datagram can replace several ordinary datagrams (`path_mtu.py`). The `span`
attributes in this package measure data in ordinary datagrams.

* *Reliable stream*: the data for one member that is retransmitted until it is acknowledged, and
  delivered in order.
* *Stream position*: a place in the reliable stream, which holds one ordinary datagram. A
  retransmission keeps its position, but gets a new segment number.
"""
