"""The full-screen display of `coterie top`."""

from __future__ import annotations

import os
import select
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.cli.diagnosis.usage import HEADER, POLL_INTERVAL_SECONDS, Members, rows
from coterie.cli.output import printable

MAX_INPUT_BYTES = 1024
"""The maximum amount of keyboard input to read at a time."""

STATE_WIDTH = len("suspect")
STYLES = {"alive": "green", "suspect": "yellow", "failed": "red", "left": "dim"}


def show(agent: Client, members: Members) -> int:
    """Display the members' resource usage, refreshed every second, until `q` or Ctrl-C."""
    last_response_time = time.monotonic()
    console = Console(highlight=False)
    with (
        _open_keyboard() as keyboard,
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        try:
            live.update(_frame(members, members, ""), refresh=True)
            while not keyboard.wait_for_quit(POLL_INTERVAL_SECONDS):
                before = members
                try:
                    members = agent.get("v1", "top")["members"]
                except (AgentUnreachableError, AgentProblemError) as error:
                    if isinstance(error, AgentProblemError) and error.status < 500:
                        raise
                    silent_seconds = time.monotonic() - last_response_time
                    message = f"no response for {silent_seconds:.0f} s: {error}"
                    live.update(_frame(before, before, message), refresh=True)
                else:
                    last_response_time = time.monotonic()
                    live.update(_frame(before, members, ""), refresh=True)
        except KeyboardInterrupt:
            pass
    return 0


def _frame(before: Members, after: Members, error_message: str) -> Group:
    counts = Counter(member["state"] for member in after)
    head = Text.assemble(
        (time.strftime("%H:%M:%S"), "bold"),
        *((f"  {counts[state]} {state}", STYLES[state]) for state in STYLES if counts[state]),
        "   q to quit",
    )
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, name in enumerate(HEADER):
        table.add_column(
            name,
            justify="left" if number < 2 else "right",
            no_wrap=True,
            min_width=STATE_WIDTH if number == 1 else None,
        )
    for row in rows(before, after):
        cells = [Text(printable(cell)) for cell in row]
        cells[1].stylize(STYLES[row[1]])
        table.add_row(*cells)
    return Group(head, Text(error_message, "red"), table)


@dataclass(frozen=True)
class _Keyboard:
    """Reads key presses while the display is active."""

    is_readable: bool

    def wait_for_quit(self, seconds: float) -> bool:
        """Wait up to `seconds` seconds. Return True as soon as `q` is pressed or stdin closes."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            if not self.is_readable:
                time.sleep(remaining)
            elif select.select([sys.stdin], [], [], remaining)[0]:
                # Bypass the buffer of `sys.stdin`. An arrow key sends three bytes, and `select`
                # would not report a `q` that is buffered behind them.
                pressed = os.read(sys.stdin.fileno(), MAX_INPUT_BYTES)
                if not pressed or b"q" in pressed.lower():
                    return True
        return False


@contextmanager
def _open_keyboard() -> Iterator[_Keyboard]:
    """Put the terminal in cbreak mode, so that keys are read immediately and are not echoed."""
    try:
        import termios
        import tty
    except ImportError:
        # On Windows, only Ctrl-C ends the display.
        yield _Keyboard(is_readable=False)
        return
    if not sys.stdin.isatty():
        yield _Keyboard(is_readable=False)
        return
    before = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield _Keyboard(is_readable=True)
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
