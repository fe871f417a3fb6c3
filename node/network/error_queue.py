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

from __future__ import annotations

import errno
import socket
import sys
from collections import Counter
from contextlib import suppress
from struct import Struct
from typing import NamedTuple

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


class IcmpErrors(NamedTuple):
    """The errors drained by one call to `read`."""

    refused: list[bytes]
    """The quoted bytes of each datagram that caused an ICMP port unreachable error."""
    others: Counter[str]
    """The number of datagrams that were undeliverable for other reasons, by error name."""


def enable(sock: socket.socket) -> None:
    """Enable the error queue on `sock`, if the OS supports it."""
    if AVAILABLE:
        # An emulated kernel may not support the option.
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
        if sock.family == socket.AF_INET6:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)


def read(*socks: socket.socket) -> IcmpErrors:
    """Drain the error queues of `socks` without blocking."""
    errors = IcmpErrors([], Counter())
    if sys.platform == "linux" and AVAILABLE:
        for sock in socks:
            for _ in range(MAX_ERRORS_PER_READ):
                try:
                    quoted, ancillary, _, _ = sock.recvmsg(
                        QUOTED_BYTES, ANCILLARY_BYTES, socket.MSG_ERRQUEUE | socket.MSG_DONTWAIT
                    )
                except OSError:
                    # The queue is empty, or the socket is closed.
                    break
                for _, kind, data in ancillary:
                    if kind in (IP_RECVERR, IPV6_RECVERR) and len(data) >= EXTENDED_ERROR.size:
                        _classify(quoted, data, errors)
    return errors


def _classify(quoted: bytes, data: bytes, errors: IcmpErrors) -> None:
    number, origin, *_ = EXTENDED_ERROR.unpack_from(data)
    if number == errno.ECONNREFUSED and origin in (ORIGIN_ICMP, ORIGIN_ICMP6):
        errors.refused.append(quoted)
    else:
        errors.others[errno_name(number)] += 1


def errno_name(number: int | None) -> str:
    """Return the symbolic name of an errno value, for use as a counter label."""
    return errno.errorcode.get(number or 0, "other")
