"""What a second agent does differently: it follows the main agent, and confirms its writes there.

Suppose that a job with another data directory ends a session, and that the site's agent exits
before the logout has reached its disk. The next main agent would then revive the session. The
second agent therefore leaves a snapshot, unless the main agent stays or has confirmed the writes.
"""

from __future__ import annotations

import logging
import math
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from coterie.adapters.host_agent import files, storage
from coterie.adapters.host_agent.client import ask, connect_to_agent
from coterie.adapters.host_agent.connections import SilenceError
from coterie.adapters.host_agent.protocol import DESCRIBE, FLUSH, Channel, monotonic
from coterie.adapters.host_agent.settings import embedded_config
from coterie.node import BlockingNode, Config, NodeError
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

SECOND_NODE_LEAVE_SECONDS = 5.0
"""How long a successor waits for all second agents to exit. It then starts regardless."""

CONFIRMATION_SECONDS = 1
"""How long a second agent waits for each confirmation that the main agent has its writes."""


class SecondAgent:
    """The state of an agent with `Role.SECOND`.

    Args:
        application: The name of the application.
        data_dir: The data directory of this agent.
        main_agent: A connection that carries no message, and ends when the main agent exits.
        main_settings: The main agent's response to `DESCRIBE`.
    """

    def __init__(
        self, application: str, data_dir: str, main_agent: Channel, main_settings: Mapping[str, Any]
    ) -> None:
        self._application = application
        self._data_dir = data_dir
        self._main_agent = main_agent
        self._main_agent.sock.settimeout(0)
        self._main_settings = main_settings
        self._snapshot_paths = files.paths_of(application, files.SNAPSHOT)
        self._may_confirm = True
        """False once a confirmation has failed. Later calls then always need a snapshot."""
        self._confirmed_at = -math.inf
        """When the last successful confirmation began. The main agent has all earlier writes."""

    @classmethod
    def follow(cls, application: str, data_dir: str, held: ExitStack) -> SecondAgent | None:
        """Connect to the main agent, or return None if there is none to follow.

        `held` receives the lock for which the main agent's successor waits.
        """
        main_agent = connect_to_agent(application)
        if main_agent is None or (channel := connect_to_agent(application)) is None:
            return None
        lock = files.MirroredLock(application, files.SECOND_AGENTS, is_shared=True)
        lock.acquire()
        held.callback(lock.release)
        main_settings = ask(channel, DESCRIBE) or {}
        # This directory may be a restored copy of the main agent's. Replication would undo that.
        if main_settings.get("is_database_replaced"):
            return None
        log.warning(
            "the running agent of %r uses %s, so a second agent has been started for %s; the two"
            " replicate each other; try: give all processes the same absolute `data_dir`",
            application,
            main_settings.get("data_dir") or "no data directory or an unknown one",
            data_dir,
            extra=log_event("host_agent.second_agent", "application", "main_path", "path"),
        )
        return cls(application, data_dir, main_agent, main_settings)

    def adapt_config(self, config: Config) -> Config:
        """Return `config` for a node in the main agent's cluster, without that agent's ports."""
        main = self._main_settings
        shared = {name: main[name] for name in ("cluster", "secret") if name in main}
        return replace(embedded_config(config), http=None, health=None, **shared)

    def record_pair(self, node: BlockingNode) -> None:
        """Record in both data directories that the two agents have run beside each other."""
        data_dirs = list(filter(None, (self._data_dir, self._main_settings.get("data_dir"))))
        storage.record_pair(self._application, node, data_dirs)

    def has_main_agent_exited(self) -> bool:
        """Return whether the main agent has closed its connections."""
        try:
            self._main_agent.sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True
        return True

    def has_staying_main_agent(self) -> bool:
        """Return whether the main agent keeps running, and will therefore keep this agent's writes.

        A second agent serves until it notices the exit of the main agent. Without a snapshot, the
        next main agent would lack the writes of that time.
        """
        if self.has_main_agent_exited():
            return False
        # A main agent writes its snapshot before it closes its connections.
        return not storage.has_begun_snapshot(self._snapshot_paths)

    def confirm_writes(self, node: BlockingNode) -> None:
        """Ask the main agent to confirm that its disk has this agent's writes."""
        if not self._may_confirm or not self.has_staying_main_agent():
            return
        # With more than two members, some shards may have no replica on the main agent.
        if _count_running_members(node) != 2:
            return
        began_at = monotonic()
        try:
            node.sync(acks=2, timeout=CONFIRMATION_SECONDS)
            channel = connect_to_agent(self._application)
            is_saved = channel is not None and ask(channel, FLUSH, CONFIRMATION_SECONDS)
        except (NodeError, OSError, SilenceError):
            # A job flushes after each call of an exit handler, and must not wait every time.
            self._may_confirm = False
            return
        if is_saved and self.has_staying_main_agent():
            self._confirmed_at = began_at

    def check_members(self, node: BlockingNode) -> None:
        """Void the confirmation if a third member runs, to which shards may now move."""
        if _count_running_members(node) > 2:
            self._confirmed_at = -math.inf

    def is_confirmed(self, last_call_at: float) -> bool:
        """Return whether the main agent's disk has the writes of the calls up to `last_call_at`."""
        return last_call_at < self._confirmed_at


def wait_for_second_agents(application: str) -> None:
    """Wait until the second agents of a predecessor have exited.

    If a node with the old secret rejected the successor's node, that node would not be ready for
    another 10 seconds. The merge of a snapshot would hold all requests for that long.
    """
    lock = files.MirroredLock(application, files.SECOND_AGENTS)
    deadline = monotonic() + SECOND_NODE_LEAVE_SECONDS
    while not lock.acquire() and monotonic() < deadline:
        time.sleep(0.05)
    lock.release()


def _count_running_members(node: BlockingNode) -> int:
    return sum(member.state in ("alive", "suspect") for member in node.members())
