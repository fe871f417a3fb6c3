"""The full-screen display of `coterie top`."""

import sys
import time
from collections import Counter
from contextlib import nullcontext

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.cli.diagnosis.usage import HEADER, POLL_INTERVAL_SECONDS, Members, rows
from coterie.cli.output import is_terminal, printable
from coterie.node import platform

STATE_WIDTH = len("suspect")
STYLES = {"alive": "green", "suspect": "yellow", "failed": "red", "left": "dim"}


def show(agent: Client, members: Members) -> int:
    """Display the members' resource usage, refreshed every second, until `q` or Ctrl-C."""
    last_response_time = time.monotonic()
    console = Console(highlight=False)
    has_keyboard = is_terminal(sys.stdin)
    with (
        platform.unbuffered_keyboard() if has_keyboard else nullcontext(),
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        try:
            live.update(_frame(members, members, ""), refresh=True)
            while not _wait_for_quit(POLL_INTERVAL_SECONDS, has_keyboard=has_keyboard):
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


def _wait_for_quit(seconds: float, *, has_keyboard: bool) -> bool:
    """Wait up to `seconds` seconds. Return True as soon as `q` is pressed or stdin closes."""
    if not has_keyboard:
        time.sleep(seconds)
        return False
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        try:
            keys = platform.read_keys(remaining)
        except EOFError:
            return True
        if b"q" in keys.lower():
            return True
    return False
