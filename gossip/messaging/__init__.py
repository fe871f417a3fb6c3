"""Messaging between users of members: broadcasts, queries and their answers."""
