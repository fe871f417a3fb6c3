"""Registers a process as a worker, by holding a shared file lock that keeps the agent running.

The lock's name has the fingerprint of the worker's `Launch` record. A process registers again when
that record changes, as it does when Celery drops its privileges.
"""

import os
import time

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.connections import MAX_ATTEMPTS
from coterie.adapters.host_agent.launch import Launch
from coterie.node.configuration.config import Config
from coterie.node.storage.file_owners import ROOT

RETRY_INTERVAL_SECONDS = 0.02


class Registration:
    """The lock of this process, with the `launch` record and the `user` that it is held for."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.launch = Launch.of_this_process(config)
        self.user = os.geteuid()
        self._lock = self._new_lock()

    def renew(self) -> None:
        """Register with the user and the limits that this process has now."""
        previous_fingerprint = self.launch.fingerprint
        is_new_user = self.user != os.geteuid()
        has_left_root = is_new_user and self.user == ROOT
        self.user = os.geteuid()
        # Each user has another default directory.
        if is_new_user and self._config.data_dir is None:
            self.launch = Launch.of_this_process(self._config)
        else:
            self.launch = self.launch.updated()
        if is_new_user or self.launch.fingerprint != previous_fingerprint:
            # Root's agent must make way, even if the parent of this process is still root.
            self._lock.release(for_all_forks=has_left_root)
            self._lock = self._new_lock()
        # The agent briefly locks the files when it looks for workers.
        for _ in range(MAX_ATTEMPTS):
            if self._lock.acquire():
                return
            time.sleep(RETRY_INTERVAL_SECONDS)

    def release(self) -> None:
        """Stop counting as a worker."""
        self._lock.release()

    def _new_lock(self) -> files.MirroredLock:
        kind = files.WORKERS + self.launch.fingerprint
        return files.MirroredLock(str(self._config.application), kind, is_shared=True)
