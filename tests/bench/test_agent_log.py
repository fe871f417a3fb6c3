"""`AgentLog` reads membership events from the log of an agent."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.bench.agents import AgentLog, StateChange
from coterie.gossip import Address

START = """\
1970-01-01T00:00:01.000Z INFO listening: gossip=127.0.0.1:7001
1970-01-01T00:00:01.250Z INFO MemberJoined: bench-1 at 127.0.0.1:7002
1970-01-01T00:00:01.500Z INFO ready: name=bench-0 gossip=127.0.0.1:7001 http=http://127.0.0.1:8001
"""
LATER = """\
1970-01-01T00:00:02.000Z INFO MemberSuspected: bench-1 at 127.0.0.1:7002
1970-01-01T00:00:02.000Z WARNING something: else
1970-01-01T00:00:03.000Z INFO MemberFailed: bench-1 at 127.0.0.1:7002
1970-01-01T00:00:04.000Z INFO MemberJoined: bench-2 at 127.0.0.1:7003
1970-01-01T00:00:04.000Z INFO MemberUpdated: bench-2 at 127.0.0.1:7003
1970-01-01T00:00:05.000Z INFO MemberFailed: bench-1 at 127.0.0.1:7002
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "bench-0.log"
    path.touch()
    return path


@pytest.fixture
def log(path: Path) -> Iterator[AgentLog]:
    log = AgentLog(path)
    yield log
    log.close()


def test_log_reader_tracks_state_after_read(path: Path, log: AgentLog) -> None:
    assert (log.alive_count, log.last_event_at, log.listening_at, log.http) == (1, 0.0, None, "")
    path.write_text(START)
    assert log.http == ""
    log.read()
    assert (log.alive_count, log.last_event_at, log.listening_at) == (2, 1.25, 1.0)
    assert (log.gossip, log.http) == (Address("127.0.0.1", 7001), "http://127.0.0.1:8001")


def test_log_reader_handles_partial_lines(path: Path, log: AgentLog) -> None:
    with path.open("a") as file:
        for character in START + LATER:
            file.write(character)
            file.flush()
            log.read()
    assert log.state_changes == [
        StateChange(1.25, "bench-1", "alive"),
        StateChange(2.0, "bench-1", "suspect"),
        StateChange(3.0, "bench-1", "failed"),
        StateChange(4.0, "bench-2", "alive"),
        StateChange(5.0, "bench-1", "failed"),
    ]
    assert log.member_states == {"bench-1": "failed", "bench-2": "alive"}
    assert (log.alive_count, log.last_event_at) == (2, 5.0)
    assert log.first_time("bench-1", "failed") == 3.0
    assert log.first_time("bench-2", "failed") is None
