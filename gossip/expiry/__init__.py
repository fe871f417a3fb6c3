"""Expiry of entries that have a TTL, and of whole names that have a deadline."""
