"""Checks of sharded maps. `checker` is the entry point, and gives an overview."""
