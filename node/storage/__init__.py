"""Persistent storage of a node: the database, encryption at rest, backups, limits and erasure."""
