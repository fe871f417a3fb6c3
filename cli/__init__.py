"""The `coterie` command-line interface."""
