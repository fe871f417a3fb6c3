"""Tests against real agents of what a malicious member, or an attacker who steals a host, can
do.
"""

import subprocess
import sys
from collections import defaultdict
from itertools import chain
from pathlib import Path

import trio

from coterie.bench.agents import Agents
from coterie.cli.demo import cluster as demo
from coterie.gossip.encryption.sessions import HINT_BYTES, INTRODUCTION_OVERHEAD, Session
from coterie.gossip.member import State
from coterie.gossip.wire.envelope import (
    HEADER_BYTES,
    INTRODUCTION_FORM,
    JOIN_FORM,
    SESSION_FORM,
    Cipher,
    nonce_of,
)
from coterie.gossip.wire.messages import Claims, encode_sender
from coterie.node import Config, Node
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.peer_clock import clock
from tests.agent import recording
from tests.agent.recording import Member, Relay
from tests.forked_agents import start_unforked
from tests.gossip.virtual_network import build_datagram
from tests.waiting import until

CLONE = Path(__file__).with_name("clone.py")


async def wait_until(condition):
    await trio.to_thread.run_sync(until, condition)


async def wait_for_sessions(node, agents):
    """Wait until `node` knows all `agents` and has established a session with each."""
    peer = node._runtime.driver.peer
    await wait_until(lambda: len(peer.members()) > len(agents.running))
    await wait_until(
        lambda: all(
            p.is_established for p in [*peer.components.channel.sessions._sessions.values()]
        )
    )


def joining_node(agents):
    join = [str(agent.address) for agent in agents.running]
    return Node(Config(name="thief", bind="127.0.0.1:0", secret=agents.secret, join=join))


async def test_member_cannot_impersonate_another_member():
    with Agents(2) as agents:
        victim, other = agents.running
        async with joining_node(agents) as thief:
            await wait_for_sessions(thief, agents)
            peer = thief._runtime.driver.peer
            record = peer.components.membership.get(other.name)
            peer.components.outbox._cached_header = encode_sender(other.name, record.epoch)
            left_claim = Claims((record._replace(state=State.LEFT),), ())
            forged = [build_datagram(peer, victim.name, left_claim) for _ in range(10)]
            peer.components.outbox._header_epoch = -1
            for datagram in forged:
                thief._runtime.driver.sock.sendto(datagram, victim.address)
            with victim.client() as client:

                def all_dropped():
                    counts = client.get("v1", "status")["statistics"]["dropped"]
                    return counts.get("not introduced") == len(forged)

                await wait_until(all_dropped)
                members = client.get("v1", "members")["members"]
                assert {member["state"] for member in members} == {"alive"}


async def test_stolen_keys_cannot_decrypt_traffic_from_before_last_two_rotations(monkeypatch):
    with Agents(1) as agents:
        async with joining_node(agents) as stolen:
            await wait_for_sessions(stolen, agents)
            peer, recorded = stolen._runtime.driver.peer, []
            receive, pairs = peer.receive, peer.components.channel.sessions

            def record(datagram, *rest, **kwargs):
                recorded.append(datagram)
                receive(datagram, *rest, **kwargs)

            monkeypatch.setattr(peer, "receive", record)
            key_boundaries = []
            for _ in range(3):
                enough = len(recorded) + 6
                await wait_until(lambda enough=enough: len(recorded) >= enough)
                key_boundaries.append(len(recorded))
                if len(key_boundaries) < 3:
                    peer.components.key_rotation._next_rotation_allowed_at = 0
                    stolen._runtime.apply(peer.components.key_rotation.rotate, clock())
            others = {pair.remote_public for pair in pairs._sessions.values()}
            keys = [Session(*one, theirs) for one in pairs._key_pairs for theirs in others]
            keys += pairs._sessions.values()
            assert not any(
                can_decrypt(datagram, keys) for datagram in recorded[: key_boundaries[0]]
            )
            assert all(
                can_decrypt(datagram, keys) for datagram in recorded[key_boundaries[1] + 2 :]
            )


def can_decrypt(datagram, pairs):
    """Return whether any of the sessions in `pairs` can decrypt `datagram`."""
    form, nonce = datagram[:1], nonce_of(datagram)
    ciphertext = datagram[HEADER_BYTES + INTRODUCTION_OVERHEAD * (form == INTRODUCTION_FORM) :]
    return any(Cipher().open(ciphertext, form, nonce, pair.receive_key) for pair in pairs)


def test_cloned_hosts_never_reuse_a_nonce_for_different_plaintexts(tmp_path, monkeypatch):
    relay = Relay("ab")
    relay.start()
    (tmp_path / "secret").write_text(new_secret())
    (tmp_path / "secret").chmod(0o600)
    a, b = (Member(name, tmp_path, relay) for name in "ab")
    try:
        a.start()
        sent = []
        monkeypatch.setattr(recording, "spawn_agent", start_unforked)
        monkeypatch.setattr(demo.subprocess, "Popen", ClonedAgentProcess)
        for _ in range(2):
            before = len(relay.recorded)
            b.start("a")
            until(lambda: a.states().get("b") == "alive")
            until(
                lambda n=before: (
                    sum(e.datagram[:1] == SESSION_FORM for e in relay.recorded[n:]) > 10
                )
            )
            sent.append([e.datagram for e in relay.recorded[before:] if e.sender == "b"])
            b.stop()
    finally:
        a.stop()
        b.stop()
        relay.close()
    hints = [{nonce_of(d)[:HINT_BYTES] for d in each if d[:1] != JOIN_FORM} for each in sent]
    assert hints[0] & hints[1], "the clones should encrypt with the same key"
    ciphertexts = defaultdict(set)
    for datagram in chain(*sent):
        ciphertexts[nonce_of(datagram)].add(datagram)
    assert max(map(len, ciphertexts.values())) == 1


class ClonedAgentProcess(subprocess.Popen):
    """Starts an agent through `clone.py`, which makes its random numbers repeat."""

    def __init__(self, command, **options):
        assert command[:4] == [sys.executable, "-P", "-m", "coterie.cli.child_agent"]
        super().__init__([sys.executable, "-P", str(CLONE), *command[4:]], **options)
