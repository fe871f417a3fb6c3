"""Coordination primitives built on the member table and replicated data: presence, key ownership,
leader election, rate limiting, cache invalidation and service discovery.

* *Service provider*: the member at which a service instance was registered.
* *Quota*: the equal fraction of the rate of every exact limit that belongs to one expected member.
  In each window, a majority vote grants the quota to one process.
"""
