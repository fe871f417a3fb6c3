"""Pairs: what one member says to the other is for that one alone."""

from random import Random

import pytest

from coterie.gossip.encryption.sessions import Pairs
from coterie.gossip.wire.envelope import Dropped, nonce_of

KEY = b"the key of a call, which has 32 b"[:32]


def two() -> tuple[Pairs, Pairs]:
    return Pairs(Random(1).randbytes), Pairs(Random(2).randbytes)


def test_a_datagram_that_is_sent_back_to_its_sender_does_not_open() -> None:
    one, other = two()
    pair = one.to(other.public)
    one.open_to(pair)
    for answered in (False, True):
        pair.answered = answered
        said = one.seal(pair, b"hello", KEY)
        assert other.open(said, lambda: [KEY])[0] == b"hello"
        with pytest.raises(Dropped):
            one.open(said, lambda: [KEY])
        other.take(*other.open(said, lambda: [KEY])[1:])


def test_two_copies_of_a_machine_use_no_nonce_for_two_texts() -> None:
    _, other = two()
    copies = [Pairs(Random(1).randbytes) for _ in range(2)]
    texts = [b"said by one", b"said by the other"]
    said = [
        copy.seal(copy.to(other.public), text, KEY)
        for copy, text in zip(copies, texts, strict=True)
    ]
    assert nonce_of(said[0]) != nonce_of(said[1])


def test_who_is_only_spoken_to_is_not_heard() -> None:
    one, other = two()
    back = other.to(one.public)
    one.to(other.public)
    back.answered = True
    with pytest.raises(Dropped, match="unpaired"):
        one.open(other.seal(back, b"let me in", KEY), lambda: [KEY])
