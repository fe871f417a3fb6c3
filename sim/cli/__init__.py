"""The subcommands of `coterie sim`. Each module provides `add` and `run`."""
