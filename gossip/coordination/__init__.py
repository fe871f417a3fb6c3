"""Coordination primitives built on the member table and replicated data: presence, key ownership,
leader election, rate limiting, cache invalidation and service discovery.
"""
