"""Writes backup files, and restores them into a running node."""
