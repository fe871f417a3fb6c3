"""Coordination: presence, key ownership, leader election, rate limits, caches and sharding."""
