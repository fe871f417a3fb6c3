"""Converts typed values to their stored form and back. Importing this module imports pydantic.

The stored form is pydantic's default dump in JSON mode, on which untyped readers rely. Each write
is read back and compared with the original. Only if that fails does the codec try other forms:

1. Another kind of dump: by alias, for a round trip, or with binary data left as `bytes`.
2. A dump that tolerates default values of the wrong type.
3. A dump in which each object of an undeclared class is replaced. If the field `user: User` of an
   `Order` holds a `UserRow`, the codec validates `to_input(order)`, and `substitute` takes only the
   `User` from the result. The write is refused if that would lose a field.

A value that contains iterators gets no second attempt, because the first dump has consumed them.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from enum import Enum
from typing import Any

from pydantic import BaseModel, RootModel, TypeAdapter
from pydantic_core import to_json, to_jsonable_python

from coterie.crdt.core.values import SCALARS
from coterie.node.data.typed_aliases import AliasResolver
from coterie.node.data.typed_comparison import (
    SEQUENCES,
    Comparison,
    Differences,
    field_values,
    fields_of,
    is_record,
)
from coterie.node.data.typed_schema import SchemaFacts

Encoded = tuple[Any, Sequence[str]]
"""A stored form, and the paths of the parts that would be read back differently."""

COLLECTIONS = (list, tuple, set, frozenset, deque)


class Codec:
    """Encodes and decodes the values of one type. Its methods raise whatever validators raise."""

    def __init__(self, kind: Any) -> None:
        adapter = TypeAdapter[Any](kind)
        adapter.rebuild()
        self._dump = adapter.serializer.to_python
        self._validator = adapter.validator
        self._facts = SchemaFacts(adapter.core_schema)
        self._comparison = Comparison(self._facts)
        self._aliases = AliasResolver(adapter.core_schema, self._facts)

    def encode(self, value: Any) -> Encoded:
        """Return the stored form of `value`, and what that form loses."""
        try:
            return self._encode_declared(value)
        except Exception:
            if not self._facts.has_iterators and (encoded := self._encode_substituted(value)):
                return encoded
            raise

    def _encode_substituted(self, value: Any) -> Encoded | None:
        """Encode `value` after converting its instances of other classes, if it has any.

        Raises:
            ValueError: A field of such an instance would be lost or changed.
        """
        refusal = None
        for validate in (self._validate_dump, self._validate_fields):
            try:
                declared = substitute(value, validate(value), self._comparison)
                data, _ = self._encode_declared(declared)
            except Exception:  # noqa: BLE001, S112  # The caller reports the original error.
                continue
            differences = self._comparison.differences(value, self.decode(data))
            try:
                return data, self._losses(differences, is_substituted=True)
            except ValueError as error:
                refusal = error
        if refusal:
            raise refusal from None
        return None

    def _validate_dump(self, value: Any) -> Any:
        """Convert `value` to the declared classes by dumping it and reading the dump."""
        return self.decode(self._dump(value, mode="json", warnings=False, round_trip=True))

    def _validate_fields(self, value: Any) -> Any:
        """Convert `value` to the declared classes by validating its attributes, without a dump."""
        fields = to_input(value, self._facts)
        return self._validator.validate_python(
            fields, strict=False, from_attributes=True, by_name=True, by_alias=False
        )

    def _encode_declared(self, value: Any) -> Encoded:
        """Encode a `value` that has the declared class in each place."""
        try:
            data = self._dump(value, mode="json", warnings="error")
            # Decoding also checks constraints and required keys, which serialization ignores.
            differences = self._comparison.differences(value, self.decode(data))
        except Exception:
            if self._facts.has_iterators:
                raise
            if encoded := self._encode_alternative(value) or self._encode_with_raw_defaults(value):
                return encoded
            raise
        if not differences:
            return data, ()
        losses = self._losses(differences)
        if not self._facts.has_iterators and (alternative := self._encode_alternative(value)):
            _, alternative_losses = alternative
            if set(alternative_losses) < set(losses):
                return alternative
        return data, losses

    def _losses(self, differences: Differences, *, is_substituted: bool = False) -> list[str]:
        """Return the paths of the changed values.

        An object of an undeclared class must be substituted even if it loses nothing. Its own dump
        could lack a field of the declared class, whose default factory would then run on every
        read. This method therefore raises, and `encode` tries again with a substitution. A type
        with iterators is exempt, because its values cannot be dumped twice.

        Raises:
            ValueError: An object of an undeclared class loses a field, or has yet to be
                substituted.
        """
        paths: dict[str, None] = {}
        for path, written, read in differences:
            if not self._comparison.has_wrong_class(written, read):
                paths[path] = None
                continue
            # `lost` is a path such as ".email", or "" for the whole object. None means no loss.
            lost = next(self._comparison.find_lost_fields(written, read), None)
            # A value with iterators cannot be dumped again after a substitution.
            needs_substitution = not (is_substituted or self._facts.has_iterators)
            if lost is not None or needs_substitution:
                place = f" at {path.removeprefix('.')}" if path else ""
                loss = f", whose field {lost[1:]} would be lost or changed" if lost else ""
                raise ValueError(
                    f"expected {type(read).__name__}{place}, got {type(written).__name__}{loss}"
                )
        return list(paths)

    def _encode_alternative(self, value: Any) -> Encoded | None:
        """Return the readable alternative to the default form that loses least, if there is any."""
        # `round_trip` keeps `Json` fields as text, and omits computed fields.
        forms: list[dict[str, Any]] = [{"mode": "json", "round_trip": True}]
        if self._facts.aliases or self._facts.has_crossed_aliases:
            forms += [forms[0] | {"by_alias": by_alias} for by_alias in (False, True)]
        if self._facts.has_bytes and not self._facts.has_json_serializers:
            forms.append({"mode": "python", "round_trip": True})
        readable: list[Encoded] = []
        for form in forms:
            with suppress(Exception):
                data = self._dump(value, warnings="error", **form)
                if form["mode"] == "python":
                    data = _to_json_with_bytes(data)
                losses = self._losses(self._comparison.differences(value, self.decode(data)))
                readable.append((data, losses))
                if not losses:
                    break
        return min(readable, key=lambda encoded: len(encoded[1]), default=None)

    def _encode_with_raw_defaults(self, value: Any) -> Encoded | None:
        """Encode `value` if only its defaults have the wrong type, as in `price: Decimal = 0`."""
        with suppress(Exception):
            # This raises if any other field has the wrong type.
            self._dump(value, mode="json", warnings="error", exclude_defaults=True)
            data = self._dump(value, mode="json", warnings=False)
            return data, self._losses(self._comparison.differences(value, self.decode(data)))
        return None

    def decode(self, data: Any) -> Any:
        """Return the value that the plain `data` represents."""
        facts = self._facts
        validator = self._validator
        by_alias = None
        if facts.has_crossed_aliases:
            data, by_alias = self._aliases.resolve(data)
        if facts.needs_json_mode:
            try:
                value = validator.validate_json(to_json(data), by_name=True, by_alias=by_alias)
            except ValueError:
                # JSON cannot represent binary data.
                value = validator.validate_python(deepcopy(data), by_name=True, by_alias=by_alias)
        else:
            try:
                value = validator.validate_python(data, by_name=True, by_alias=by_alias)
            except ValueError:
                # A strict type accepts the JSON form of a datetime, for example, only in JSON mode.
                value = validator.validate_json(to_json(data), by_name=True, by_alias=by_alias)
        if facts.computed_extras:
            self._drop_computed_extras(value)
        return value

    def _drop_computed_extras(self, value: Any) -> None:
        """Remove stored computed fields that were read as extra fields, and would become stale."""
        for part in _parts(value):
            for key in self._facts.computed_extras.get(type(part), ()):
                part.__pydantic_extra__.pop(key, None)
                part.__pydantic_fields_set__.discard(key)


def _parts(value: Any) -> Iterator[Any]:
    """Yield `value` and everything that it contains, apart from scalars."""
    pending = [value]
    seen = set()
    while pending:
        part = pending.pop()
        if type(part) in SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        yield part
        if isinstance(part, dict):
            pending += part.values()
        elif isinstance(part, COLLECTIONS):
            pending += part
        elif isinstance(part, BaseModel):
            pending += vars(part).values()
        elif dataclasses.is_dataclass(part):
            pending += (getattr(part, field.name, None) for field in dataclasses.fields(part))


def _to_json_with_bytes(dumped: Any) -> Any:
    """Convert a dump in Python mode to the JSON form, but keep `bytes`, which the store accepts."""
    if isinstance(dumped, Mapping):
        keys = to_jsonable_python(dict.fromkeys(dumped))
        return dict(zip(keys, map(_to_json_with_bytes, dumped.values()), strict=True))
    if isinstance(dumped, COLLECTIONS):
        return list(map(_to_json_with_bytes, dumped))
    return dumped if type(dumped) in SCALARS else to_jsonable_python(dumped)


def to_input(value: Any, facts: SchemaFacts) -> Any:
    """Return `value` with dictionaries in place of objects, so that pydantic can validate it."""
    if isinstance(value, RootModel):
        return to_input(value.root, facts)
    if isinstance(value, Enum):
        return value if isinstance(value, facts.classes) else value.value
    if isinstance(value, Mapping):
        return {key: to_input(item, facts) for key, item in value.items()}
    if isinstance(value, facts.classes):
        return to_input(field_values(value), facts)
    if is_record(value, facts):
        return to_input(field_values(value, facts.field_names), facts)
    if isinstance(value, (*SEQUENCES, set, frozenset)):
        return [to_input(item, facts) for item in value]
    return value


def substitute(value: Any, validated: Any, comparison: Comparison) -> Any:
    """Return a copy of `value` that takes its parts of another class from `validated`.

    All other parts are kept, so that they are not coerced. If there is nothing to replace, the
    result is `value` itself.
    """
    if not comparison.has_any_wrong_class(comparison.differences(value, validated)):
        return value
    if comparison.has_wrong_class(value, validated) or isinstance(value, set | frozenset):
        return validated
    if isinstance(value, SEQUENCES):
        items = [substitute(a, b, comparison) for a, b in zip(value, validated, strict=True)]
        if isinstance(value, deque):
            return deque(items, value.maxlen)
        return getattr(value, "_make", type(value))(items)
    result = copy(value)
    if isinstance(value, Mapping):
        for key, item in value.items():
            result[key] = substitute(item, validated.get(key), comparison)
    else:
        ours = field_values(value)
        theirs = field_values(validated)
        for name in fields_of(type(value)) & ours.keys():
            # The class may be frozen.
            object.__setattr__(result, name, substitute(ours[name], theirs.get(name), comparison))
    return result
