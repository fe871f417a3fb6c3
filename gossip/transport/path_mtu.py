"""Finds out whether datagrams above `MAX_DATAGRAM` reach another process on this host.

Most of the cost of a datagram does not depend on its size, and a loopback interface carries up to
64 kB. An address alone proves nothing, however: the OS may have a lower limit, and a local port may
belong to a proxy for a slow link. A size is therefore used only after a `PathProbe` of that size
has been acknowledged quickly, and only until a datagram is lost. Only data causes path probes.

Reference: RFC 8899 (packetization layer path MTU discovery).
"""

from functools import lru_cache
from ipaddress import ip_address

from coterie.gossip.member import MEMBER_CACHE_SIZE
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import MAX_SEGMENT_SPAN

SPANS = (1, 7, MAX_SEGMENT_SPAN)
"""The sizes, in the order in which they are tested. The second is below the 9,216 bytes that macOS
allows by default, and keeps the largest probe away from slow links.
"""

HOST_PREFIX_BITS = 128
"""Addresses belong to one host if this many leading bits are equal. The simulator lowers the
number, because each of its members has an address of its own.
"""

MAX_PROBE_RTT_NS = 25 * MILLISECOND
"""A slower path probe fails, because such datagrams would delay the failure detector."""

MIN_RETRY_INTERVAL_NS = 100 * MILLISECOND
MAX_RETRY_INTERVAL_NS = 60 * SECOND

MAX_PROBE_TO_DATA_RATIO = 4
"""Maximum size of a path probe, relative to the data that could have used larger datagrams."""

_parse_ip = lru_cache(MEMBER_CACHE_SIZE)(ip_address)


def is_same_host(local: str, remote: str) -> bool:
    """Return whether the IP address `remote` seems to be on the host that advertises `local`."""
    if local == remote:
        return True
    local_ip = _parse_ip(local)
    remote_ip = _parse_ip(remote)
    ignored_bits = max(0, remote_ip.max_prefixlen - HOST_PREFIX_BITS)
    return remote_ip.is_loopback or int(local_ip) >> ignored_bits == int(remote_ip) >> ignored_bits


class PathMtu:
    """Chooses the size of the datagrams for one destination."""

    def __init__(self) -> None:
        self.span = 1
        """The largest size that may be sent. It is always one of `SPANS`."""
        self.needs_probe = False
        """Whether enough data has been queued to justify a probe. False at the largest size."""
        self.probe_sequence = 0
        """The sequence number of the latest probe."""
        self._demand = 0
        """The total span of the recent transfers that exceeded `span`, minus that of the probes."""
        self._probe_span = 0
        """The size of the unacknowledged probe, or 0."""
        self._probed_at = 0
        self._retry_at = 0
        self._retry_interval = MIN_RETRY_INTERVAL_NS

    def on_queued(self, span: int) -> None:
        """Record a new transfer that would fill `span` ordinary datagrams."""
        if self.span < span and self.span < MAX_SEGMENT_SPAN:
            self._demand += span
            self.needs_probe = self._demand * MAX_PROBE_TO_DATA_RATIO >= self._next_span()

    def start_probe(self, now: int) -> int | None:
        """Return the size of the probe to send, or None during the backoff after a failure."""
        self.needs_probe = False
        if now < self._retry_at:
            return None
        if self._probe_span:
            self._back_off()
        self._probe_span = self._next_span()
        self.probe_sequence += 1
        self._probed_at = now
        self._retry_at = now + self._retry_interval
        self._demand = max(0, min(self._demand, MAX_SEGMENT_SPAN) - self._probe_span)
        return self._probe_span

    def on_probe_ack(self, sequence: int, now: int) -> bool:
        """Adopt the size of the probe `sequence` if it was fast enough. Return whether it was."""
        span = self._probe_span
        if not span or sequence != self.probe_sequence or now - self._probed_at > MAX_PROBE_RTT_NS:
            return False
        self._probe_span = 0
        self._retry_at = 0
        self.on_delivered(span)
        # The data that caused this probe may justify the next size too.
        demand, self._demand = self._demand, 0
        self.on_queued(demand)
        return True

    def on_delivered(self, span: int) -> None:
        """Allow the size `span`, because a probe or a datagram that seemed lost has arrived."""
        self.span = max(self.span, min(size for size in SPANS if size >= span))
        self.needs_probe = False

    def on_lost(self, span: int, now: int) -> None:
        """Fall back to a size below that of a lost large datagram."""
        if span > self.span:
            return
        self.span = max(size for size in SPANS if size < span)
        if now - self._probed_at > MAX_RETRY_INTERVAL_NS:
            self._retry_interval = MIN_RETRY_INTERVAL_NS
        self._retry_at = now + self._retry_interval
        self._back_off()

    def _next_span(self) -> int:
        return SPANS[SPANS.index(self.span) + 1]

    def _back_off(self) -> None:
        self._retry_interval = min(2 * self._retry_interval, MAX_RETRY_INTERVAL_NS)
