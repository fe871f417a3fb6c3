"""A load generator that sends probes faster than the protocol would.

The generator joins the cluster normally, so the target knows it and has the same members and data.
Each probe then costs the target only one decryption and the encryption of one ack.
"""

from __future__ import annotations

import os
import time
from random import Random

from coterie.gossip import Address, Peer, Timing, Transmit
from coterie.gossip.wire.messages import Probe
from coterie.sim.environment.wiretap import Wiretap, build_datagram


class ProbeGenerator:
    """A peer that can repeat its last probe with new sequence numbers."""

    def __init__(self, name: str, secret: bytes, address: Address) -> None:
        self.peer = new_peer(name, secret, address)
        self._wiretap = Wiretap(secret)
        self._probe: Probe | None = None

    def outgoing(self) -> list[Transmit]:
        """Return the peer's pending datagrams, and remember the last probe among them."""
        sent = [effect for effect in self.peer.effects() if isinstance(effect, Transmit)]
        for transmit in sent:
            self._wiretap.on_sent(self.peer, transmit.datagram)
            for message in self._wiretap.open(transmit.datagram).messages:
                if isinstance(message, Probe):
                    self._probe = message
        return sent

    @property
    def is_ready(self) -> bool:
        """Whether the two members have converged and this member has probed the other."""
        has_converged = len(self.peer.members()) == 2 and self.peer.converged()
        return has_converged and self._probe is not None

    def make_probes(self, count: int) -> list[bytes]:
        """Build `count` encrypted probes for the most recently probed member."""
        assert self._probe is not None, "the generator is not ready yet"
        probes = [self._probe._replace(sequence=number) for number in range(count)]
        return [build_datagram(self.peer, self._probe.target, probe) for probe in probes]


def new_peer(name: str, secret: bytes, address: Address) -> Peer:
    """Return an unstarted peer that uses the real clock and system entropy."""
    return Peer(
        name=name,
        address=address,
        secret=secret,
        wall=time.time_ns,
        random=Random(name),
        entropy=os.urandom,
        timing=Timing.lan(),
        tags={},
        recovered={},
    )
