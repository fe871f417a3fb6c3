"""The configurations of forked processes that become members of their own."""

from __future__ import annotations

import fcntl
import os
import tempfile
from contextlib import suppress
from dataclasses import replace
from weakref import finalize

from coterie.gossip import Address
from coterie.gossip import auto_naming as spare_names
from coterie.node.config import Config, HostName, place_of

FORKS_MAX = 10_000
"""Numbers are below this. A process that finds none free takes its process id instead."""


class Siblings:
    """Numbers the processes that descend from one: it has 1, and each further one the lowest number
    that is free.

    A number is a locked byte of a file without a name, which all inherit. The kernel releases it
    when the process ends, in whatever way. So a worker that replaces another gets its number.
    """

    def __init__(self) -> None:
        self._first: Config | None = None
        if hasattr(os, "memfd_create"):
            self._file = os.memfd_create("coterie siblings")
        else:
            self._file, path = tempfile.mkstemp()
            os.unlink(path)
        finalize(self, os.close, self._file).atexit = False  # then it is released by the end

    def config(self, parent: Config, address: Address | None) -> Config:
        """The configuration of this process, which joins through its parent's node. One with an
        application stays as it is: each process of that gets a place of its own.
        """
        if parent.application is not None:
            return parent
        first = self._first = self._first or parent
        number = self._take()
        name = spare_names.numbered(first.name, number)
        if isinstance(first.name, HostName):
            name = HostName(name)
        bind = str(Address(first.bind_address.host, 0))
        directory = None if first.data_dir is None else place_of(first.data_dir) / f"fork-{number}"
        join = [*first.join] if address is None else [str(address), *first.join]
        return replace(first, name=name, bind=bind, data_dir=directory, join=join, advertise=None)

    def _take(self) -> int:
        for number in range(2, FORKS_MAX):
            with suppress(OSError):
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, number)
                return number
        return os.getpid()
