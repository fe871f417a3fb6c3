"""The `coterie agent` daemon and the APIs that it serves."""
