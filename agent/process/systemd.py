"""Reports the agent's state to systemd with the `sd_notify` protocol.

The agent reports when it is serving, so that `systemctl start` does not return earlier, and when it
is leaving. It also sends periodic watchdog pings, so that systemd restarts a hung agent.
"""

import faulthandler
import logging
import os
import socket
import sys
from collections.abc import Mapping

import trio

from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

PINGS_PER_TIMEOUT = 2
"""The number of pings per watchdog timeout, as recommended by the systemd manual."""


class SystemdNotifier:
    """Sends notifications to systemd. Every method does nothing if `NOTIFY_SOCKET` is not set."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        """Read the socket address and the watchdog timeout from `environ`."""
        address = environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._status = ""
        self.watchdog_timeout = _watchdog_timeout(environ) if self._address else None
        """Seconds without a ping before systemd kills the agent, or None without a watchdog."""
        if self.watchdog_timeout is not None and sys.__stderr__ is not None:
            # systemd kills a hung agent with SIGABRT, and faulthandler then logs where it hung.
            faulthandler.enable(sys.__stderr__)

    def ready(self) -> None:
        """Report that the agent has started and is serving requests."""
        self._notify("READY=1")

    def stopping(self) -> None:
        """Report that the agent is leaving the cluster."""
        self._notify("STOPPING=1")

    def status(self, text: str) -> None:
        """Set the status line that `systemctl status` shows."""
        if text != self._status:
            self._status = text
            self._notify("STATUS=" + text.replace("\n", " "))

    async def run_watchdog(self) -> None:
        """Send watchdog pings for as long as the event loop runs, if the watchdog is enabled."""
        while self.watchdog_timeout is not None:
            self._notify("WATCHDOG=1")
            await trio.sleep(self.watchdog_timeout / PINGS_PER_TIMEOUT)

    def _notify(self, line: str) -> None:
        if sys.platform != "linux" or not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(0)
                sock.sendto(line.encode(), self._address)
        except (OSError, ValueError) as error:
            log.warning(
                "cannot send %s to the service manager at NOTIFY_SOCKET: %s",
                line,
                error,
                extra=log_event("supervisor.unreached", "what", "reason"),
            )


def _watchdog_timeout(environ: Mapping[str, str]) -> float | None:
    """Return the `WatchdogSec=` timeout, or None if it is unset or meant for a parent process."""
    text = environ.get("WATCHDOG_USEC", "")
    if not text.isdecimal() or environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    return int(text) / 1e6 or None
