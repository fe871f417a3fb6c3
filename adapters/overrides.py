"""Tells whether a bulk method of a cache backend must call the method for a single key.

Django and cachelib build their bulk methods from the methods for single keys, so a subclass may
override only those, for example to put a tenant before each key. A bulk method that went straight
to the stored values would then return the values of another tenant. A subclass that overrides the
bulk method as well has already added the tenant, and must not get it twice.

Nor must an override get its own keys back: a `get` that reads two keys with `get_many` would call
itself forever. While an override runs, its bulk method therefore goes straight to the values.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from inspect import getattr_static, isfunction
from typing import Any

_running: ContextVar[tuple[tuple[int, str], ...]] = ContextVar("running_overrides", default=())
"""The ID of the cache and the name of the method, for each override that the caller is in."""


def track_overrides(subclass: type, base: type) -> None:
    """Make the methods for single keys that `subclass` replaces record when they are running."""
    for method in ("get", "set", "delete"):
        override = getattr_static(subclass, method)
        if isfunction(override) and override is not getattr(base, method):
            setattr(subclass, method, _tracked(subclass, method, override))


def _tracked(subclass: Any, method: str, override: Callable[..., Any]) -> Callable[..., Any]:
    is_inherited = method not in vars(subclass)

    @wraps(override)
    def call(cache: Any, /, *args: Any, **kwargs: Any) -> Any:
        token = _running.set((*_running.get(), (id(cache), method)))
        try:
            if is_inherited:
                return getattr(super(subclass, cache), method)(*args, **kwargs)
            return override(cache, *args, **kwargs)
        finally:
            _running.reset(token)

    return call


def overrides_only_single(cache: object, base: type, method: str) -> bool:
    """Return whether the bulk form of `method` in `base` must call an override of `method`."""
    single, bulk = (
        getattr(getattr(cache, name), "__func__", None) is not getattr(base, name)
        for name in (method, f"{method}_many")
    )
    return single and not bulk and (id(cache), method) not in _running.get()
