"""Prints each mutant and its catching test (`make mutants`). Exits with 1 if any survives."""

import sys
from time import perf_counter

import tests.hypothesis_profiles  # noqa: F401  # Use the same examples as the test suite.
from tests.crdt.mutants import MUTANTS


def main() -> int:
    """Run the mutants, printing each row as soon as it is known."""
    width = max(len(repr(mutant)) for mutant in MUTANTS)
    print(f"{'mutant':{width}}  seconds  caught by")
    survivors = 0
    for mutant in MUTANTS:
        started = perf_counter()
        caught = mutant.is_caught()
        survivors += not caught
        check = mutant.check if caught else f"NOT CAUGHT by {mutant.check}"
        print(f"{mutant!r:{width}}  {perf_counter() - started:7.2f}  {check}", flush=True)
    print(f"{len(MUTANTS)} mutants, {survivors} survive")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
