"""Runs scenarios in a sandbox. With `--check`, only reports whether this machine can run them."""

import subprocess
import sys

from tests.power_failures import sandbox

if __name__ == "__main__":
    if obstacle := sandbox.find_obstacle():
        print(f"NOT TESTED: power failures, because {obstacle}")
        sys.exit(sandbox.UNSUPPORTED_STATUS)
    if sys.argv[1:] != ["--check"]:
        # This process must stay, because `unshare` and the runner both ignore SIGTERM.
        sys.exit(subprocess.call(sandbox.build_command(*sys.argv[1:])))
