"""The format of what two members say, and what becomes of repeated and altered datagrams."""

import json
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.encryption.sessions import INTRODUCED_BYTES, WINDOW, Pairs
from coterie.gossip.wire.envelope import (
    HEAD_BYTES,
    INTRODUCTION,
    MAX_DATAGRAM,
    MAX_PLAIN,
    PAIR,
    Dropped,
    call_key,
)

KNOWN = json.loads(Path(__file__).parents[2].joinpath("vectors/channel.json").read_text())
KEY = call_key(b"a secret")


def hexadecimal(name):
    return bytes.fromhex(KNOWN[name])


def pairs(seed):
    return Pairs(Random(seed).randbytes)


def opened(receiver, datagram, key=KEY):
    plain, pair, number = receiver.open(datagram, lambda: [key])
    receiver.take(pair, number)
    return plain


def verdict(receiver, datagram, key=KEY):
    with pytest.raises(Dropped) as dropped:
        opened(receiver, datagram, key)
    return dropped.value.reason


@pytest.fixture
def met():
    """Two members that know each other, and the pair as the first of them has it."""
    one, other = pairs(1), pairs(2)
    pair = one.to(other.public)
    one.open_to(pair)
    opened(other, one.seal(pair, b"hello", KEY))
    opened(one, other.seal(other.to(one.public), b"hello", KEY))
    return one, other, pair


@pytest.mark.parametrize("known", KNOWN["datagrams"], ids=["introduction", "pair"])
def test_known_answers(known):
    names = ("a", "b") if known["from"] == "a" else ("b", "a")
    draws = [hexadecimal(names[0]), bytes.fromhex(known["salt"])]
    sender = Pairs(lambda _: draws.pop(0))
    receiver = Pairs(lambda _: hexadecimal(names[1]))
    pair = sender.to(receiver.public)
    expected = KNOWN[f"{names[0]} to {names[1]}"]
    assert (pair.key.hex(), pair.hint.hex()) == (expected["key"], expected["hint"])
    pair.sent, pair.answered = known["number"] - 1, not known["introduction"]
    key = call_key(hexadecimal("secret"))
    assert key == hexadecimal("key of the secret")
    datagram = sender.seal(pair, bytes.fromhex(known["plain"]), key)
    assert datagram.hex() == known["datagram"]
    receiver.open_to(receiver.to(sender.public))
    assert opened(receiver, datagram, key).hex() == known["plain"]


@given(st.binary(min_size=1, max_size=MAX_PLAIN - INTRODUCED_BYTES))
def test_whatever_is_said_arrives(plain):
    one, other = pairs(1), pairs(2)
    datagram = one.seal(one.to(other.public), plain, KEY)
    assert len(datagram) <= MAX_DATAGRAM
    assert opened(other, datagram) == plain


def test_a_sender_introduces_itself_until_it_is_answered(met):
    one, other, pair = met
    assert one.seal(pair, b"", KEY)[:1] == PAIR
    stranger = pairs(3)
    assert stranger.seal(stranger.to(other.public), b"", KEY)[:1] == INTRODUCTION


@given(st.permutations(range(8)))
def test_each_datagram_counts_once_in_any_order(order):
    one, other = pairs(1), pairs(2)
    said = [one.seal(one.to(other.public), b"%d" % number, KEY) for number in range(8)]
    for number in order:
        assert opened(other, said[number]) == b"%d" % number
        assert verdict(other, said[number]) == "repeated"


def test_a_datagram_that_is_very_late_may_have_come_before(met):
    one, other, pair = met
    late = one.seal(pair, b"late", KEY)
    pair.sent += WINDOW
    assert opened(other, one.seal(pair, b"now", KEY)) == b"now"
    assert verdict(other, late) == "repeated"


def test_what_is_forged_does_not_use_up_a_number(met):
    one, other, pair = met
    datagram = one.seal(pair, b"plain", KEY)
    assert verdict(other, datagram[:-1] + bytes([datagram[-1] ^ 1])) == "unopened"
    assert opened(other, datagram) == b"plain"


@pytest.mark.parametrize("answered", [True, False])
def test_every_bit_counts(met, answered):
    one, other, pair = met
    pair.answered = answered
    datagram = one.seal(pair, b"plain", KEY)
    for place in range(1, len(datagram)):
        for bit in range(8):
            altered = bytearray(datagram)
            altered[place] ^= 1 << bit
            if not answered and HEAD_BYTES <= place < HEAD_BYTES + INTRODUCED_BYTES:
                continue  # a member that knows the pair does not look at the key again
            assert verdict(other, bytes(altered)) in ("unopened", "unpaired")
    for size in range(1, len(datagram)):
        assert verdict(other, datagram[:size]) in ("size", "unopened")


def test_nobody_else_opens_it(met):
    one, other, pair = met
    datagram = one.seal(pair, b"plain", KEY)
    assert verdict(pairs(3), datagram) == "unpaired"
    assert verdict(one, datagram) == "unpaired"
    introduction = pairs(4)
    first = introduction.seal(introduction.to(other.public), b"plain", KEY)
    assert verdict(pairs(3), first) == "unpaired"
    assert verdict(other, first, call_key(b"another secret")) == "unopened"


def test_a_renewed_key_opens_what_is_on_its_way_and_no_more(met):
    one, other, pair = met
    said = [one.seal(pair, b"%d" % number, KEY) for number in range(2)]
    other.renew()
    assert opened(other, said[0]) == b"0"
    other.renew()
    assert verdict(other, said[1]) == "unpaired"


def test_who_is_shut_out_has_to_introduce_itself_and_repeats_nothing(met):
    one, other, pair = met
    before = one.seal(pair, b"before", KEY)
    pair.answered = False
    introduction = one.seal(pair, b"introduction", KEY)
    assert opened(other, introduction) == b"introduction"
    other.shut_others([])
    assert verdict(other, before) == "unpaired"
    assert verdict(other, introduction) == "repeated"
    assert opened(other, one.seal(pair, b"again", KEY)) == b"again"


def test_a_key_that_agrees_with_everybody_harms_nobody_else():
    one = pairs(1)
    assert one.seal(one.to(bytes(32)), b"plain", KEY)
