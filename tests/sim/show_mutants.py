"""Print the seed and the invariant that catch each mutant. `make mutants` runs this script.

The optional arguments select mutants by name. The exit status is 1 if a mutant survives.
"""

import sys

from tests.sim.mutants import MAX_SEEDS, MUTANTS


def main(names: list[str]) -> int:
    """Print one row per mutant as soon as its result is known."""
    width = max(len(repr(mutant)) for mutant in MUTANTS)
    print(f"{'mutant':{width}}  seed  virtual s  wall s  invariant")
    chosen = [mutant for mutant in MUTANTS if not names or repr(mutant) in names]
    survivors = 0
    for mutant in chosen:
        caught = mutant.caught()
        if caught is None:
            survivors += 1
            print(f"{mutant!r:{width}}  SURVIVED {MAX_SEEDS} seeds", flush=True)
        else:
            where = f"{caught.seed:4}  {caught.time:9.2f}  {caught.wall_seconds:6.2f}"
            print(f"{mutant!r:{width}}  {where}  {caught.invariant}", flush=True)
    print(f"{len(chosen)} protocol mutants, {survivors} survived")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
