"""A Flask-Caching backend that replicates values in memory across an application's processes.

    app.config["CACHE_TYPE"] = "coterie.adapters.flask_caching.CoterieCache"

`CACHE_OPTIONS` and `CACHE_ARGS` take the arguments of `coterie.adapters.cachelib.CoterieCache`, and
have precedence over the other settings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from flask_caching import Cache
from flask_caching.backends.base import BaseCache

from coterie.adapters import cachelib
from coterie.adapters.cache_options import check_max_entries
from coterie.adapters.serialization import ABSENT, Serializer


class CoterieCache(cachelib.CoterieCache, BaseCache):
    """A replicated cache backend for Flask-Caching."""

    _custom_serializer: Any = None

    @classmethod
    def factory(
        cls, app: object, config: Mapping[str, Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Self:
        """Open the cache that the settings in `config` describe. Flask-Caching calls this method.

        Unless the options have a `name`, the key prefix also names the cache. Each prefix then has
        its own limits and statistics.
        """
        del app
        options = {
            "key_prefix": config.get("CACHE_KEY_PREFIX"),
            "ignore_delete_many_errors": config.get("CACHE_IGNORE_ERRORS", False),
            **kwargs,
        }
        if not args and isinstance(options["key_prefix"], str):
            options.setdefault("name", options["key_prefix"])
        threshold = config.get("CACHE_THRESHOLD")
        if "threshold" not in options and _is_set_by_application(threshold):
            options["threshold"] = check_max_entries("CACHE_THRESHOLD", threshold)
        return cls(*args, **options)

    @property
    def ignore_errors(self) -> bool:
        """The name of `ignore_delete_many_errors` before Flask-Caching 2.5."""
        return self.ignore_delete_many_errors

    @ignore_errors.setter
    def ignore_errors(self, value: bool) -> None:
        self.ignore_delete_many_errors = value

    @property
    def serializer(self) -> Any:
        """The object from `CACHE_SERIALIZER`, or None if values are only pickled."""
        return self._custom_serializer

    @serializer.setter
    def serializer(self, custom: Any) -> None:
        self._custom_serializer = custom
        self._values = self._open_values(serializer=_CustomSerializer(custom, self._serializer))

    def unlink(self, *keys: str) -> list[Any]:
        """Delete `keys`, and return them."""
        return self.delete_many(*keys)


class _Serialized(NamedTuple):
    """The output of a `CACHE_SERIALIZER`, which may run code when it is loaded.

    The rules for pickles must therefore apply to it. This class is not plain data, so a process
    that accepts only plain data never passes the content to the custom serializer.
    """

    data: bytes


class _CustomSerializer:
    """Applies a `CACHE_SERIALIZER` before the serializer of the storage."""

    def __init__(self, custom: Any, storage: Serializer) -> None:
        self._custom = custom
        self._storage = storage

    def pack(self, key: str, value: Any) -> bytes:
        return self._storage.pack(key, _Serialized(self._custom.dumps(value)))

    def unpack(self, key: str, stored: Any) -> Any:
        value = self._storage.unpack(key, stored)
        # The serializers of cachelib return None for a value that they cannot dump.
        if isinstance(value, _Serialized) and value.data:
            return self._custom.loads(value.data)
        return ABSENT


def _is_set_by_application(threshold: object) -> bool:
    """Return whether `threshold` is a setting, and not the default that Flask-Caching fills in.

    That default of 500 suits a cache in one process, and the Redis backend ignores it. A site that
    comes from Redis would lose most of its entries. An application may also ask for 500, however,
    and a backend receives only the merged settings, so only the object's identity tells them apart.
    """
    defaults = Cache.init_app.__code__.co_consts
    return threshold is not None and not (
        threshold == 500 and any(threshold is default for default in defaults)
    )
