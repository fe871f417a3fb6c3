"""Print the seed and the invariant that catch each mutant. `make mutants` runs this script.

The optional arguments select mutants by name. The exit status is 1 if a mutant survives.
"""

import sys
from multiprocessing import Pool

from tests.sim.mutants import MAX_SEEDS, MUTANTS, Caught


def find_catch(name: str) -> tuple[str, Caught | None]:
    (mutant,) = (mutant for mutant in MUTANTS if repr(mutant) == name)
    return name, mutant.caught()


def main(names: list[str]) -> int:
    """Print one row per mutant as soon as its result is known."""
    width = max(len(repr(mutant)) for mutant in MUTANTS)
    print(f"{'mutant':{width}}  seed  virtual s  wall s  invariant")
    chosen = names or [repr(mutant) for mutant in MUTANTS]
    survivors = 0
    with Pool() as pool:
        for name, caught in pool.imap_unordered(find_catch, chosen):
            if caught is None:
                survivors += 1
                print(f"{name:{width}}  SURVIVED {MAX_SEEDS} seeds", flush=True)
            else:
                where = f"{caught.seed:4}  {caught.time:9.2f}  {caught.wall_seconds:6.2f}"
                print(f"{name:{width}}  {where}  {caught.invariant}", flush=True)
    print(f"{len(chosen)} protocol mutants, {survivors} survived")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
