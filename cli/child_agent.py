"""`coterie agent` for a program that starts agents and must not leave them behind.

    python -m coterie.cli.child_agent --name a …

Its stdin is a pipe that the program holds open. When the program has ended, in whatever way, the
agent leaves. To let it go on instead, the program writes a byte into the pipe.
"""

from __future__ import annotations

import os
import signal
import sys
import threading

from coterie.cli.command import main


def watch() -> None:
    """Wait for a byte or the end of stdin, and at its end do what SIGTERM does."""
    if not os.read(0, 1):
        os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    threading.Thread(target=watch, name="tether", daemon=True).start()
    sys.exit(main(["agent", *sys.argv[1:]]))
