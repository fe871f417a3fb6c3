"""Reads ICMP errors about undelivered datagrams from the error queue of a UDP socket.

With IP_RECVERR set (see ip(7) and ipv6(7)), Linux queues every ICMP error for the socket, together
with the part of the original datagram that the error quotes. The kernel checks the quoted addresses
and ports, but the caller must check that it really sent the quoted bytes.

Enabling the queue has side effects:

* After an error arrives, the next call on the socket fails once, no matter which datagram caused
  the error. A failed `recvfrom` leaves its datagram in the buffer, and a failed `sendto` sends
  nothing.
* The socket is readable while the queue is not empty. A task that waits for readability without
  draining the queue will spin.
* Queued errors use space in the receive buffer.

Other operating systems have no error queue, so `read` returns no errors there.
"""

import errno
import socket
import sys
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

from coterie.gossip import Address
from coterie.node.network.udp import unmap_address

AVAILABLE = sys.platform == "linux"

# From linux/in.h, linux/in6.h and linux/errqueue.h. Python does not define these constants yet.
IP_RECVERR = 11
IPV6_RECVERR = 25
ORIGIN_ICMP = 2
ORIGIN_ICMP6 = 3
EXTENDED_ERROR = Struct("=IBBBxII")
"""struct sock_extended_err: error, origin, type, code, info, data. An address follows."""

ANCILLARY_BYTES = 512
"""The buffer size for an error and its address, with headroom for future kernels."""

QUOTED_BYTES = 2048
"""The buffer size for the quoted datagram. It exceeds the longest quote in an ICMP error."""

MAX_ERRORS_PER_READ = 1024
"""Roughly the number of errors that fit into the receive buffer."""


class IcmpError(NamedTuple):
    """The kernel's report that a sent datagram was not delivered."""

    number: int
    """The errno value."""
    is_refusal: bool
    """Whether this is an ICMP port unreachable error."""
    quoted: bytes
    """The start of the datagram."""
    destination: Address | None
    """The address to which the datagram was sent, if the kernel has reported it."""


def enable(sock: socket.socket) -> None:
    """Enable the error queue on `sock`, if the OS supports it."""
    if AVAILABLE:
        # An emulated kernel may not support the option.
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
        if sock.family == socket.AF_INET6:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)


def read(*socks: socket.socket) -> list[IcmpError]:
    """Drain the error queues of `socks` without blocking."""
    errors: list[IcmpError] = []
    if sys.platform == "linux" and AVAILABLE:
        for sock in socks:
            for _ in range(MAX_ERRORS_PER_READ):
                try:
                    quoted, ancillary, _, sockaddr = sock.recvmsg(
                        QUOTED_BYTES, ANCILLARY_BYTES, socket.MSG_ERRQUEUE | socket.MSG_DONTWAIT
                    )
                except OSError:
                    # The queue is empty, or the socket is closed.
                    break
                for _, kind, data in ancillary:
                    if kind in (IP_RECVERR, IPV6_RECVERR) and len(data) >= EXTENDED_ERROR.size:
                        errors.append(_decode(data, quoted, sockaddr))
    return errors


def _decode(data: bytes, quoted: bytes, sockaddr: Any) -> IcmpError:
    number, origin, *_ = EXTENDED_ERROR.unpack_from(data)
    is_refusal = number == errno.ECONNREFUSED and origin in (ORIGIN_ICMP, ORIGIN_ICMP6)
    destination = Address(unmap_address(sockaddr[0]), sockaddr[1]) if sockaddr else None
    return IcmpError(number, is_refusal, quoted, destination)


def errno_name(number: int | None) -> str:
    """Return the symbolic name of an errno value, for use as a counter label."""
    # Windows has a prefix in names such as WSAENETUNREACH.
    return errno.errorcode.get(number or 0, "other").removeprefix("WSA")
