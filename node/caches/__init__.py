"""Tracks the caches of web frameworks that a node stores, and evicts their entries."""
