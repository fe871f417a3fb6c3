"""What a member can do to others, and whoever takes its machine: beside real agents."""

import subprocess
import sys
from collections import defaultdict
from itertools import chain
from pathlib import Path

import pytest
import trio

from coterie.bench.agents import Agents
from coterie.cli.demo import cluster as demo
from coterie.gossip.encryption.sessions import HINT_BYTES, INTRODUCED_BYTES, Pair
from coterie.gossip.member import State
from coterie.gossip.wire.envelope import CALL, HEAD_BYTES, INTRODUCTION, PAIR, Cipher, nonce_of
from coterie.gossip.wire.messages import Claims, encode_sender
from coterie.node import Config, Node
from coterie.node.driver import clock
from coterie.node.key_derivation import new_secret
from coterie.sim.environment.wiretap import said
from tests.agent import recording
from tests.agent.recording import Member, Relay
from tests.forked_agents import started_anew
from tests.node.waiting import until

pytestmark = pytest.mark.slow

CLONE = Path(__file__).with_name("clone.py")


async def holds(condition):
    await trio.to_thread.run_sync(until, condition)


async def met(node, agents):
    """Return when this program's member and all agents list each other, and talk in pairs."""
    peer = node._driver.peer
    await holds(lambda: len(peer.members()) > len(agents.running))
    await holds(lambda: all(p.answered for p in [*peer._channel.pairs._pairs.values()]))


def member_of(agents):
    join = [str(agent.address) for agent in agents.running]
    return Node(Config(name="thief", bind="127.0.0.1:0", secret=agents.secret, join=join))


async def test_a_member_cannot_speak_as_another_one():
    with Agents(2) as agents:
        victim, other = agents.running
        async with member_of(agents) as thief:
            await met(thief, agents)
            peer = thief._driver.peer
            record = peer._membership.get(other.name)
            peer._outbox._sender = (
                peer._membership.me.epoch,
                encode_sender(other.name, record.epoch),
            )
            gone = Claims((record._replace(state=State.LEFT),), ())
            forged = [said(peer, victim.name, gone) for _ in range(10)]
            peer._outbox._sender = -1, b""
            for datagram in forged:
                thief._driver.sock.sendto(datagram, victim.address)
            with victim.client() as client:

                def refused():
                    counts = client.get("v1", "status")["statistics"]["dropped"]
                    return counts.get("not introduced") == len(forged)

                await holds(refused)
                members = client.get("v1", "members")["members"]
                assert {member["state"] for member in members} == {"alive"}


async def test_who_takes_a_machine_reads_nothing_from_before_its_last_two_keys(monkeypatch):
    with Agents(1) as agents:
        async with member_of(agents) as stolen:
            await met(stolen, agents)
            peer, recorded = stolen._driver.peer, []
            receive, pairs = peer.receive, peer._channel.pairs

            def record(datagram, *rest, **named):
                recorded.append(datagram)
                receive(datagram, *rest, **named)

            monkeypatch.setattr(peer, "receive", record)
            ends = []
            for _ in range(3):
                enough = len(recorded) + 6
                await holds(lambda enough=enough: len(recorded) >= enough)
                ends.append(len(recorded))
                if len(ends) < 3:
                    peer._key_rotation._keep_key_until = 0
                    stolen._do(peer._key_rotation.rotate, clock())
            others = {pair.other for pair in pairs._pairs.values()}
            keys = [Pair(*one, theirs) for one in pairs._privates for theirs in others]
            keys += pairs._pairs.values()
            assert not any(opened(datagram, keys) for datagram in recorded[: ends[0]])
            assert all(opened(datagram, keys) for datagram in recorded[ends[1] + 2 :])


def opened(datagram, pairs):
    """Whether somebody who has these keys can read a datagram."""
    form, nonce = datagram[:1], nonce_of(datagram)
    sealed = datagram[HEAD_BYTES + INTRODUCED_BYTES * (form == INTRODUCTION) :]
    return any(Cipher().open(sealed, form, nonce, pair.their_key) for pair in pairs)


def test_two_copies_of_a_machine_seal_no_two_texts_with_one_nonce(tmp_path, monkeypatch):
    relay = Relay("ab")
    relay.start()
    (tmp_path / "secret").write_text(new_secret())
    (tmp_path / "secret").chmod(0o600)
    a, b = (Member(name, tmp_path, relay) for name in "ab")
    try:
        a.start()
        sent = []
        monkeypatch.setattr(recording, "started", started_anew)
        monkeypatch.setattr(demo.subprocess, "Popen", Copied)
        for _ in range(2):
            before = len(relay.recorded)
            b.start("a")
            until(lambda: a.states().get("b") == "alive")
            until(lambda n=before: sum(e.datagram[:1] == PAIR for e in relay.recorded[n:]) > 10)
            sent.append([e.datagram for e in relay.recorded[before:] if e.sender == "b"])
            b.stop()
    finally:
        a.stop()
        b.stop()
        relay.close()
    hints = [{nonce_of(d)[:HINT_BYTES] for d in each if d[:1] != CALL} for each in sent]
    assert hints[0] & hints[1], "they are copies: both seal with one key"
    texts = defaultdict(set)
    for datagram in chain(*sent):
        texts[nonce_of(datagram)].add(datagram)
    assert max(map(len, texts.values())) == 1


class Copied(subprocess.Popen):
    """Starts an agent as a copy."""

    def __init__(self, words, **options):
        assert words[:4] == [sys.executable, "-P", "-m", "coterie.cli.child_agent"]
        super().__init__([sys.executable, "-P", str(CLONE), *words[4:]], **options)
