"""Encodes any message type as a frame."""

from coterie.gossip.member import Address
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import (
    Claims,
    Join,
    Message,
    ObservedAddress,
    Position,
    Table,
    encode,
    encode_claims,
    encode_join,
    encode_observed_address,
    encode_position,
    encode_table,
)


def frame(message: Message) -> bytes:
    """Encode `message`, using its specialized encoder if it has one."""
    match message:
        case Claims():
            return encode_claims([encode_claim(claim) for claim in message.claims])
        case Table():
            return encode_table(
                [encode_claim(claim) for claim in message.claims], message.request_id
            )
        case Join():
            return encode_join(encode_claim(message.claim), message.request_id)
        case ObservedAddress():
            return encode_observed_address(Address(message.host, message.port))
        case Position():
            return encode_position(message.coordinate)
        case _:
            return encode(message)
