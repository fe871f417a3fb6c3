"""The claims of a Byzantine member: it holds the cluster's secret and its own key, and no other
key.

Each lie starts from what the liar knows of its victim, and is meant to harm it:
`docs/guarantees.md` says what such a member can do, and what it cannot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from coterie.gossip.identity import Identity
from coterie.gossip.member import Claim, State

Lie = Callable[[Claim, Identity, str], Claim]
"""Makes a claim from the record of the victim, the key of the liar, and the name of the accuser."""


def condemn(record: Claim, liar: Identity, accuser: str) -> Claim:
    """The victim has failed. In the liar's own name this is an accusation like any other."""
    return liar.accused(record._replace(state=State.FAILED, accuser=accuser))


def dismiss(record: Claim, liar: Identity, accuser: str) -> Claim:
    """The victim was made to leave."""
    return liar.accused(record._replace(state=State.LEFT, accuser=accuser))


def retag(record: Claim, liar: Identity, _: str) -> Claim:
    """The victim has other tags, with a greater incarnation, under the signature of the liar."""
    lie = record._replace(tags=(("lie", "yes"),), tags_hash=b"")
    return liar.signed(lie._replace(incarnation=record.incarnation + 1))


def part(record: Claim, liar: Identity, _: str) -> Claim:
    """The victim says itself that it has left."""
    return liar.signed(record._replace(state=State.LEFT))


LIES: Mapping[str, Lie] = {lie.__name__: lie for lie in (condemn, dismiss, retag, part)}
"""Every lie by its name."""
