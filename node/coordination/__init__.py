"""Coordination primitives: presence, key ownership, leader election, rate limits, caches and
sharding.
"""
