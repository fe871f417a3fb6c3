"""The decisions of an agent that need no processes: snapshots, confirmations and failed starts."""

import errno
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coterie.adapters.host_agent.roles import Exit, Role, leaves_snapshot
from coterie.adapters.host_agent.second_agent import SecondAgent
from coterie.node import StartError, SyncTimeout
from coterie.node.storage.remedies import start_error

MAIN, SERVICE, SECOND = Role.MAIN, Role.SERVICE, Role.SECOND

CONDITIONS = {
    "disk": {"has_data_dir": True},
    "workers": {"has_workers": True},
    "others": {"has_workers": True, "has_workers_of_other_directories": True},
    "stopping": {"may_be_stopping": True},
    "main-stays": {"has_staying_main_agent": True},
    "confirmed": {"are_writes_confirmed": True},
}

EXITS = [
    # Without a disk, the snapshot is the only copy, so it is left for anybody who may need it.
    (MAIN, "", False),
    (MAIN, "workers", True),
    (MAIN, "others", True),
    (MAIN, "stopping", True),
    (SERVICE, "", True),
    (SERVICE, "workers", True),
    # With a disk, only the workers of other directories cannot load the data.
    (MAIN, "disk", False),
    (MAIN, "disk workers", False),
    (MAIN, "disk stopping", False),
    (MAIN, "disk others", True),
    (SERVICE, "disk", False),
    (SERVICE, "disk workers", False),
    (SERVICE, "disk others", True),
    # A second agent leaves its writes unless the main agent has them, whichever workers run.
    (SECOND, "disk", True),
    (SECOND, "disk workers", True),
    (SECOND, "disk others", True),
    (SECOND, "disk main-stays", False),
    (SECOND, "disk others main-stays", False),
    (SECOND, "disk confirmed", False),
    (SECOND, "disk others confirmed", False),
]


@pytest.mark.parametrize(("role", "conditions", "expected"), EXITS)
def test_exit_leaves_a_snapshot_only_if_the_next_agent_needs_it(role, conditions, expected):
    state = Exit(role, has_data=True, has_data_dir=False)
    for name in conditions.split():
        state = state._replace(**CONDITIONS[name])
    assert leaves_snapshot(state) is expected
    assert not leaves_snapshot(state._replace(has_data=False))


@pytest.mark.parametrize("has_exited", [False, True])
def test_job_waits_for_no_confirmation_from_a_main_agent_that_has_exited(host, has_exited):
    # The failure detector still counts the main agent, which would never acknowledge the writes.
    node = Mock()
    node.members.return_value = [SimpleNamespace(state="alive")] * 2
    node.sync.side_effect = SyncTimeout(1, 2)
    own_end, main_end = socket.socketpair()
    with own_end, main_end:
        second = SecondAgent(host.application, "data", SimpleNamespace(sock=own_end), {})
        if has_exited:
            main_end.close()
        second.confirm_writes(node)
    assert node.sync.called is not has_exited
    assert not second.is_confirmed(last_call_at=0)


def test_cause_of_a_failed_start_does_not_depend_on_its_text():
    directory = Path("in use by user 0")
    assert start_error(directory, OSError(errno.ENOSPC, "full")).cause == "disk"
    assert start_error(directory, OSError(errno.EACCES, "denied")).cause is None
    assert StartError("the directory is in use by user 0").cause is None
