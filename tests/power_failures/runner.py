"""Runs the chosen scenarios inside the sandbox, and exits with 1 if a cut has done harm."""

import argparse
import logging
import os
import sys

from tests.power_failures import machine
from tests.power_failures.bugs import BUGS
from tests.power_failures.cuts import Trial
from tests.power_failures.scenarios import SCENARIOS


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.power_failures")
    names = ", ".join(SCENARIOS)
    parser.add_argument("scenarios", nargs="*", help=f"any of {names} (default: all)")
    parser.add_argument("--fs", choices=machine.FILE_SYSTEMS, default="ext4")
    parser.add_argument("--cuts", type=int, help="the most cuts per scenario (default: all)")
    parser.add_argument("--seed", type=int, default=1, help="chooses the cuts and the torn writes")
    parser.add_argument("--plant", choices=BUGS, help="remove these syncs, which must do harm")
    parser.add_argument("--log", action="store_true", help="show the warnings of the members")
    arguments = parser.parse_args()
    for name in arguments.scenarios:
        if name not in SCENARIOS:
            parser.error(f"there is no scenario {name!r}; expected one of {names}")
    return arguments


def main():
    arguments = parse_arguments()
    # Outside the sandbox, the runner's mounts would hide directories of the host.
    if os.getpid() != 1:
        sys.exit("the runner needs its sandbox; try: run python -m tests.power_failures")
    if not arguments.log:
        logging.disable()
    if arguments.plant:
        BUGS[arguments.plant]()
    machine.set_up()
    has_passed = True
    for name in arguments.scenarios or SCENARIOS:
        trial = Trial(SCENARIOS[name], machine.FILE_SYSTEMS[arguments.fs], arguments.seed)
        outcome = trial.run(arguments.cuts)
        print(f"{name} on {arguments.fs}: {outcome}", flush=True)
        has_passed &= outcome.has_passed
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
