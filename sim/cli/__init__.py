"""The `coterie sim` command (`command.py`), and a module with `add` and `run` per subcommand."""
