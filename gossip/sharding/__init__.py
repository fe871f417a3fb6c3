"""Sharded maps: each entry is stored on a few members, and any member can read or write it."""
