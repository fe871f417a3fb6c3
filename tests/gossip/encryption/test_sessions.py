"""Sessions resist reflection, nonce reuse and unauthorized senders."""

from random import Random

import pytest

from coterie.gossip.encryption.sessions import SessionTable
from coterie.gossip.wire.envelope import Dropped, nonce_of

KEY = b"the key of a call, which has 32 b"[:32]


def two_tables() -> tuple[SessionTable, SessionTable]:
    return SessionTable(Random(1).randbytes), SessionTable(Random(2).randbytes)


def test_reflected_datagram_is_rejected() -> None:
    alice, bob = two_tables()
    session = alice.session_for(bob.public)
    alice.authorize(session)
    for answered in (False, True):
        session.is_established = answered
        encrypted = alice.seal(session, b"hello", KEY)
        assert bob.open(encrypted, lambda: [KEY])[0] == b"hello"
        with pytest.raises(Dropped):
            alice.open(encrypted, lambda: [KEY])
        bob.accept(*bob.open(encrypted, lambda: [KEY])[1:])


def test_clones_use_different_nonces_for_different_plaintexts() -> None:
    _, bob = two_tables()
    clones = [SessionTable(Random(1).randbytes) for _ in range(2)]
    texts = [b"said by one", b"said by the other"]
    encrypted = [
        clone.seal(clone.session_for(bob.public), text, KEY)
        for clone, text in zip(clones, texts, strict=True)
    ]
    assert nonce_of(encrypted[0]) != nonce_of(encrypted[1])


def test_session_created_for_sending_does_not_accept_datagrams() -> None:
    alice, bob = two_tables()
    reverse = bob.session_for(alice.public)
    alice.session_for(bob.public)
    reverse.is_established = True
    with pytest.raises(Dropped, match="unpaired"):
        alice.open(bob.seal(reverse, b"let me in", KEY), lambda: [KEY])
