"""Tells whether an application has replaced a method of a cache backend.

Django and cachelib build their bulk methods from the methods for single keys, so a subclass may
override only those, for example to put a tenant before each key. A bulk method that went straight
to the stored values would then return the values of another tenant.
"""

from __future__ import annotations


def is_overridden(bound_method: object, original: object) -> bool:
    """Return whether `bound_method` runs anything but the function `original`."""
    return getattr(bound_method, "__func__", None) is not original
