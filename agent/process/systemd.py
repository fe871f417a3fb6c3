"""What an agent tells the program that started it as a service: systemd, by its notify protocol.

It learns when the agent serves, so that `systemctl start` returns then and not before; that it is
leaving; and every few seconds that it still works, so that one that hangs is started again.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import socket
import sys
from collections.abc import Mapping

import trio

from coterie.node.log_events import log_event

log = logging.getLogger("coterie")

PINGS = 2
"""Signs of life for each time after which systemd ends the agent, as its manual advises."""


class Supervisor:
    """The socket of the service manager; without one, all of this does nothing."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        """The environment of a service names the socket, and the time to answer within."""
        place = environ.get("NOTIFY_SOCKET", "")
        self._place = "\0" + place[1:] if place.startswith("@") else place
        self._status = ""
        self.patience = _patience(environ) if self._place else None
        """Seconds without a sign of life after which the agent is ended; None: nobody watches."""
        if self.patience is not None and sys.__stderr__ is not None:
            # systemd ends it with SIGABRT: the log then shows where it hung
            faulthandler.enable(sys.__stderr__)

    def ready(self) -> None:
        """The agent is a member and answers."""
        self._tell("READY=1")

    def stopping(self) -> None:
        """The agent leaves the cluster."""
        self._tell("STOPPING=1")

    def status(self, text: str) -> None:
        """A sentence for `systemctl status`."""
        if text != self._status:
            self._status = text
            self._tell("STATUS=" + text.replace("\n", " "))

    async def reassure(self) -> None:
        """Tell again and again that the event loop goes round, if anybody waits for that."""
        while self.patience is not None:
            self._tell("WATCHDOG=1")
            await trio.sleep(self.patience / PINGS)

    def _tell(self, line: str) -> None:
        if not self._place:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as link:
                link.settimeout(0)
                link.sendto(line.encode(), self._place)
        except (OSError, ValueError) as error:
            log.warning(
                "the service manager at NOTIFY_SOCKET was not told %s: %s",
                line,
                error,
                extra=log_event("supervisor.unreached", "what", "reason"),
            )


def _patience(environ: Mapping[str, str]) -> float | None:
    """The time that `WatchdogSec=` sets, if it is meant for this process and not for its parent."""
    text = environ.get("WATCHDOG_USEC", "")
    if not text.isdecimal() or environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    return int(text) / 1e6 or None
