"""Emulates a wide-area link in user space, by relaying packets between TUN devices.

    python -m coterie.bench.link_emulator CONFIGURATION

`namespaces.Network` starts this process and passes it the devices. The process answers each line on
stdin with its statistics, and exits when stdin closes, so it cannot outlive its parent.
"""

import json
import os
import select
import socket
import sys
import time
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from typing import NamedTuple

MTU_BYTES = 1500
IPV4_HEADER_BYTES = 20

MAX_READ_BATCH_PACKETS = 64
"""Maximum number of packets read from one device before due packets are delivered."""


class Link(NamedTuple):
    """The properties of a link. Each direction has its own bandwidth and queue."""

    rtt_ms: float
    """The round-trip time without queueing or transmission delay."""
    mbit_per_second: float
    buffer_ms: float
    """The size of the queue, as the time that the link takes to drain a full queue."""

    @property
    def bytes_per_second(self) -> float:
        return self.mbit_per_second * 1e6 / 8

    def __str__(self) -> str:
        return f"{self.rtt_ms:g} ms, {self.mbit_per_second:g} Mbit/s, {self.buffer_ms:g} ms buffer"


class Direction:
    """One direction of a link: a tail-drop queue, a transmitter and a propagation delay."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._idle_at = 0.0
        self._in_flight = deque[tuple[float, bytes]]()
        self.offered_bytes = Counter[int]()
        """The bytes passed to `send`, including dropped packets, by IP protocol number."""

    def send(self, packet: bytes, now: float) -> None:
        """Queue an IPv4 packet, or drop the packet if the queue is full."""
        ip_protocol = packet[9]
        self.offered_bytes[ip_protocol] += len(packet)
        starts_at = max(now, self._idle_at)
        if starts_at - now > self._link.buffer_ms / 1000:
            return
        self._idle_at = starts_at + len(packet) / self._link.bytes_per_second
        self._in_flight.append((self._idle_at + self._link.rtt_ms / 2000, packet))

    @property
    def next_arrival(self) -> float | None:
        """The time at which the next packet arrives, or None if the link is empty."""
        return self._in_flight[0][0] if self._in_flight else None

    def receive(self, now: float) -> Iterator[bytes]:
        """Remove and yield the packets that have arrived by `now`, in order."""
        while self._in_flight and self._in_flight[0][0] <= now:
            yield self._in_flight.popleft()[1]


class Router:
    """Routes packets between the hosts of two sites. Only traffic between sites uses the link.

    `sites` maps the packed IPv4 address of each host to its site, 0 or 1.
    """

    def __init__(self, link: Link, sites: Mapping[bytes, int]) -> None:
        self._sites = sites
        self._local: list[bytes] = []
        self.directions = (Direction(link), Direction(link))
        """The directions of the link, indexed by the site that sends."""

    def send(self, packet: bytes, now: float) -> None:
        """Route `packet`. Drop anything other than IPv4 between known hosts."""
        if len(packet) < IPV4_HEADER_BYTES or packet[0] >> 4 != 4:
            return
        source = self._sites.get(packet[12:16])
        target = self._sites.get(destination(packet))
        if source is None or target is None:
            return
        if source == target:
            self._local.append(packet)
        else:
            self.directions[source].send(packet, now)

    @property
    def next_arrival(self) -> float | None:
        """The time at which the next packet leaves the link, or None if the link is empty."""
        arrivals = (direction.next_arrival for direction in self.directions)
        return min((at for at in arrivals if at is not None), default=None)

    def receive(self, now: float) -> list[bytes]:
        """Remove and return the packets that have arrived by `now`."""
        packets, self._local = self._local, []
        for direction in self.directions:
            packets += direction.receive(now)
        return packets


class Statistics(NamedTuple):
    """Totals since the emulator started. Bytes include IP headers and dropped packets."""

    udp_bytes: int
    """The UDP traffic from site 0 to site 1."""
    tcp_bytes: int
    """The TCP traffic from site 0 to site 1."""
    max_lag_seconds: float
    """The longest time by which the emulator delivered a packet late."""


def destination(packet: bytes) -> bytes:
    """Return the packed destination address of an IPv4 packet."""
    return packet[16:20]


def relay(router: Router, devices: Mapping[bytes, int]) -> None:
    """Relay packets between `devices`, the descriptors by address, until stdin closes."""
    control = sys.stdin.fileno()
    max_lag = 0.0
    descriptors = [control, *devices.values()]
    while True:
        due = router.next_arrival
        timeout = None if due is None else max(0.0, due - time.monotonic())
        # Unlike poll and epoll, select has a timeout resolution below one millisecond.
        for descriptor in select.select(descriptors, [], [], timeout)[0]:
            if descriptor != control:
                for packet in read_packets(descriptor):
                    router.send(packet, time.monotonic())
            elif os.read(control, 1):
                offered = router.directions[0].offered_bytes
                udp = offered[socket.IPPROTO_UDP]
                tcp = offered[socket.IPPROTO_TCP]
                print(json.dumps(Statistics(udp, tcp, max_lag)), flush=True)
            else:
                return
        now = time.monotonic()
        if due is not None:
            max_lag = max(max_lag, now - due)
        for packet in router.receive(now):
            os.write(devices[destination(packet)], packet)


def read_packets(device: int) -> Iterator[bytes]:
    """Yield one batch of the packets that are waiting on a non-blocking TUN device."""
    try:
        for _ in range(MAX_READ_BATCH_PACKETS):
            yield os.read(device, MTU_BYTES)
    except BlockingIOError:
        return


def main(configuration: str) -> None:
    """Run the emulator. `configuration` is JSON: `[link, [[address, site, descriptor], …]]`."""
    link, hosts = json.loads(configuration)
    sites = {socket.inet_aton(address): site for address, site, _ in hosts}
    devices = {socket.inet_aton(address): device for address, _, device in hosts}
    relay(Router(Link(*link), sites), devices)


if __name__ == "__main__":
    main(sys.argv[1])
