"""Forwards admission requests and responses between members that cannot reach each other.

If a starting member's direct request times out, the member also sends the request through a relay,
and the response returns the same way.

A message is forwarded only if it comes directly from its author, so it passes through at most one
relay. The relay keeps no state: the requester retries.

A datagram may come from the author of its message, or from the relay.
"""

from coterie.gossip.member import Origin
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.replication import Replication
from coterie.gossip.wire.messages import IndirectAdmission, IndirectAdmissionRequest

from .readiness import ReadinessCheck


class AdmissionRelay:
    """Delivers each indirect admission message, to this member or to another member."""

    def __init__(
        self, shared: PeerContext, replication: Replication, readiness_check: ReadinessCheck
    ) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._replication = replication
        self._readiness_check = readiness_check

    def on_request(self, request: IndirectAdmissionRequest, origin: Origin, _: int) -> None:
        """Deliver `request` to its target. A forwarded request includes the requester's claim."""
        if request.target == self._membership.me.name:
            self._readiness_check.responder.on_indirect_request(request, origin.name)
            return
        requester = self._membership.get(origin.name)
        target = self._membership.get(request.target)
        is_from_author = (origin.name, origin.epoch) == (request.requester, request.requester_epoch)
        if is_from_author and requester is not None and target is not None:
            self._outbox.send_with_claim(target, requester, request)

    def on_response(self, response: IndirectAdmission, origin: Origin, now: int) -> None:
        """Deliver `response` to the requester."""
        if response.requester == self._membership.me.name:
            self._readiness_check.receiver.on_indirect_admission(response, origin.name, now)
            return
        requester = self._membership.get(response.requester)
        author = response.responder, response.responder_epoch
        if (origin.name, origin.epoch) == author and requester is not None:
            # The requester cannot reach the responder, so this member must pull the announced data.
            if response.context:
                self._replication.receive_context(origin.name, origin.epoch, response.context, now)
            self._outbox.send_message(requester, response)
