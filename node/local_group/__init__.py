"""Lets the processes of a local group find each other, and share a secret and a data directory.

* *Runtime directory*: one of the directories that mirror the lock files of a local group.
"""
