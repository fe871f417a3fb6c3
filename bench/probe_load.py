"""A member that can send probes faster than its protocol does.

It joins the cluster normally, so the probed member knows it and agrees with it on members and data.
A probe then costs that member the opening of one datagram and the sealing of its answer, and
nothing else.
"""

from __future__ import annotations

import os
import time
from random import Random

from coterie.gossip import Address, Peer, Timing, Transmit
from coterie.gossip.wire.messages import Probe
from coterie.sim.environment.wiretap import Wiretap, said

SECOND = 1_000_000_000


class Asker:
    """A peer, and copies of its last probe with new numbers."""

    def __init__(self, name: str, secret: bytes, address: Address) -> None:
        self.peer = member(name, secret, address)
        self._wiretap = Wiretap(secret)
        self._probe: Probe | None = None

    def outgoing(self) -> list[Transmit]:
        """The datagrams that the peer sends; remembers the last probe among them."""
        sent = [effect for effect in self.peer.effects() if isinstance(effect, Transmit)]
        for transmit in sent:
            self._wiretap.sent(self.peer, transmit.datagram)
            for message in self._wiretap.open(transmit.datagram).messages:
                if isinstance(message, Probe):
                    self._probe = message
        return sent

    @property
    def ready(self) -> bool:
        """Whether both members of the cluster agree, and this one has probed the other."""
        together = len(self.peer.members()) == 2 and self.peer.converged()
        return together and self._probe is not None

    def questions(self, count: int) -> list[bytes]:
        """Make `count` sealed probes for the member that was probed last."""
        assert self._probe is not None, "wait until it is ready"
        probes = [self._probe._replace(sequence=number) for number in range(count)]
        return [said(self.peer, self._probe.target, probe) for probe in probes]


def member(name: str, secret: bytes, address: Address) -> Peer:
    """A peer with the clock and the randomness of this machine; not started."""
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
