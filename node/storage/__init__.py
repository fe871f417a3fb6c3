"""Persistent storage of a node: the database, encryption at rest and size limits."""
