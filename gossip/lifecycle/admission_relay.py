"""Forwards admission requests and responses between members that cannot reach each other.

A message is forwarded only if it comes directly from its author, so it passes through at most one
relay. The relay keeps no state: the requester retries.
"""

from __future__ import annotations

from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.push_pull import Replication
from coterie.gossip.wire.messages import IndirectAdmission, IndirectAdmissionRequest


class AdmissionRelay:
    """Forwards the indirect admission messages that are meant for other members."""

    def __init__(self, shared: PeerContext, replication: Replication) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._replication = replication

    def forward_request(self, request: IndirectAdmissionRequest, sender: str, epoch: int) -> None:
        """Forward `request` to its target, along with the requester's claim."""
        requester, target = self._membership.get(sender), self._membership.get(request.target)
        is_from_author = (sender, epoch) == (request.requester, request.requester_epoch)
        if is_from_author and requester is not None and target is not None:
            self._outbox.send_about(target, requester, request)

    def forward_response(
        self, response: IndirectAdmission, sender: str, epoch: int, now: int
    ) -> None:
        """Forward `response` to the requester, and pull any data that the response announces.

        The requester cannot reach the responder, so it needs this member to have that data.
        """
        requester = self._membership.get(response.requester)
        is_from_author = (sender, epoch) == (response.responder, response.responder_epoch)
        if is_from_author and requester is not None:
            if response.context:
                self._replication.receive_context(sender, epoch, response.context, now)
            self._outbox.send_message(requester, response)
