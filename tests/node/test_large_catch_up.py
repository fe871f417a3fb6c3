"""Tests that a real process catches up with half a million sessions."""

import json
import os
import subprocess
import sys

import pytest

from coterie import BlockingNode, Config
from coterie.gossip.replication import stability
from coterie.gossip.timing import SECOND
from tests.waiting import until

SESSIONS = 500_000
TTL_SECONDS = 14 * 24 * 3600

MEMBER = """
import json, sys
from coterie import BlockingNode, Config

config = Config(name="b", bind="127.0.0.1:0", join=sys.argv[1:2], data_dir=sys.argv[2])
with BlockingNode(config) as node:
    node.wait_ready(timeout=600)
    node.sync(acks="all", timeout=600)
    range_syncs = node._runtime.peer.store.range_merger.completed_syncs
    print(json.dumps([len(node.map("sessions")), range_syncs, node.statistics().bytes_received]))
"""


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_member_catches_up_from_an_empty_an_old_and_a_recent_directory(tmp_path, monkeypatch):
    with BlockingNode(Config(name="a", bind="127.0.0.1:0")) as node:
        sessions, store = node.map("sessions"), node._runtime.peer.store

        def run_member(*, grace_seconds, range_syncs, max_bytes):
            monkeypatch.setattr(stability, "RESTART_GRACE_NS", grace_seconds * SECOND)
            command = [sys.executable, "-c", MEMBER, str(node.address), tmp_path]
            count, syncs, received = json.loads(subprocess.check_output(command))
            assert (count, syncs) == (len(sessions), range_syncs)
            assert received < max_bytes
            sessions.put(f"missed {count}", "data", ttl=TTL_SECONDS)

        for start in range(0, SESSIONS, 500):
            batch = {os.urandom(16).hex(): os.urandom(175).hex() for _ in range(500)}
            sessions.update(batch, ttl=TTL_SECONDS - start)
        until(lambda: not store.log, 300)
        # Each grace period starts when that run leaves, and so applies to the next run.
        run_member(grace_seconds=0, range_syncs=1, max_bytes=600 * SESSIONS)
        until(lambda: not store.log, 300)
        run_member(grace_seconds=600, range_syncs=1, max_bytes=SESSIONS)
        run_member(grace_seconds=600, range_syncs=0, max_bytes=SESSIONS)
