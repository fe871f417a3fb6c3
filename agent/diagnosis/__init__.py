"""The agent's self-diagnostics, which back `coterie doctor`, `coterie top` and `coterie debug`."""
