"""The host agent works on a Linux whose kernel or C library rejects an optional call."""

import errno
import mmap
import os

import pytest

from coterie.adapters.host_agent.inheritance import own_limits
from coterie.adapters.host_agent.shared_memory import MemoryWriter
from tests.marks import linux_only

pytestmark = linux_only


def reject(*_):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def test_unknown_scheduling_policy_counts_as_the_default(monkeypatch):
    """Imitate musl."""
    monkeypatch.setattr(os, "sched_getscheduler", lambda _: os.SCHED_OTHER)
    expected = own_limits()
    monkeypatch.setattr(os, "sched_getscheduler", reject)
    assert own_limits() == expected


def test_memory_that_cannot_be_wiped_is_not_shared(monkeypatch):
    """Imitate gVisor. After the error, the agent serves all reads through its socket."""

    class Mapping(mmap.mmap):
        madvise = reject

    monkeypatch.setattr(mmap, "mmap", Mapping)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSYS)):
        MemoryWriter()
