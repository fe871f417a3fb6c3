"""The replicated caches of web frameworks: how concurrent calls combine, and who orders them.

* *Arbiter*: the member that orders the adds and increments of one key of a cache.
"""
