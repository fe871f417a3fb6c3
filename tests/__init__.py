"""The tests. Their layout mirrors the source packages."""
