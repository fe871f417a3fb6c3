"""The subcommands of `coterie`. `registry.py` maps each subcommand to its module."""
