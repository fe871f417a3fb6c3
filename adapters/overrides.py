"""Tells whether a bulk method of a cache backend must call the method for a single key.

Django and cachelib build their bulk methods from the methods for single keys, so a subclass may
override only those, for example to put a tenant before each key. A bulk method that went straight
to the stored values would then return the values of another tenant. A subclass that overrides the
bulk method as well has already added the tenant, and must not get it twice.
"""

from __future__ import annotations


def overrides_only_single(cache: object, base: type, method: str) -> bool:
    """Return whether `cache` replaces `method` of `base`, but not the bulk form of `method`."""
    single, bulk = (
        getattr(getattr(cache, name), "__func__", None) is not getattr(base, name)
        for name in (method, f"{method}_many")
    )
    return single and not bulk
