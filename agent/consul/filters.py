"""Parser and evaluator for the `?filter=` expressions that select rows of a response.

    filter  = and ("or" and)*            and = not ("and" not)*
    not     = "not" not | "(" filter ")" | match
    match   = field ("==" | "!=" | ["not"] "contains" | ["not"] "matches") value
            | value ["not"] "in" field | field "is" ["not"] "empty"
    field   = name ("." name | '["' any text '"]')*
    value   = "text" | `raw text` | number | field

An expression with a syntax error or an unknown field is rejected, rather than treated as matching
every row.

Reference: "Filtering" in the Consul HTTP API documentation.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple

from coterie.agent.consul.endpoints import GO_BOOLEANS

MAX_LENGTH = 8192
"""Maximum length of a filter, in characters."""

MAX_DEPTH = 50
"""Maximum nesting depth of parentheses and negations."""

Predicate = Callable[[Any], bool]
Row = Mapping[str, Any]


class FilterError(ValueError):
    """A filter is malformed or does not apply to the rows being filtered."""


class Token(NamedTuple):
    """A lexical token of a filter."""

    kind: str
    text: str


_TOKENS = re.compile(
    r"""\s*(?: (?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)
             | (?P<number>-?[0-9]+(?:\.[0-9]+)?(?![A-Za-z0-9_.]))
             | (?P<name>[A-Za-z][A-Za-z0-9_]*)
             | (?P<mark>==|!=|[()\[\].]) )""",
    re.VERBOSE | re.DOTALL,
)

_ESCAPES = re.compile(r"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))", re.DOTALL)
_SIMPLE_ESCAPES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}


def compile_filter(text: str, example: Row) -> Predicate:
    """Compile the filter `text` to a predicate on rows. Raises `FilterError` if it is invalid.

    `example` is a sample row that defines the available fields and their types. An empty dict in it
    stands for a string map with arbitrary keys.
    """
    if len(text) > MAX_LENGTH:
        raise FilterError(f"a filter must have at most {MAX_LENGTH} characters")
    return Parser(text, example).parse()


class Match(NamedTuple):
    """A single comparison of a field with a value."""

    path: tuple[str, ...]
    operator: str
    value: str
    negated: bool

    def test(self, example: Row) -> Predicate:
        """Compile the comparison to a predicate on rows shaped like `example`."""
        matches = self._value_predicate(_field_example(example, self.path))
        if_missing = self.negated != (self.operator == "empty")

        def test(row: Any) -> bool:
            # A path through a list, such as `Checks.Status`, matches if any element matches. A
            # missing map key counts as empty: it equals no value and contains no value.
            values = list(_values(row, self.path))
            return any(matches(value) != self.negated for value in values) if values else if_missing

        return test

    def _value_predicate(self, example: Any) -> Predicate:
        """Return the non-negated predicate for a field value of the same type as `example`."""
        name = ".".join(self.path)
        kind = type(example)
        value = self.value
        if kind in (int, bool) and self.operator != "equal":
            raise FilterError(f"{name} is not a string; use == or !=")
        if self.operator == "empty":
            return lambda field: not (field if isinstance(field, list | dict) else str(field))
        if self.operator == "in":
            return lambda field: value in (field if isinstance(field, list | dict) else str(field))
        if kind in (list, dict):
            raise FilterError(f"{name} has several values; use `in` or `is empty`")
        if self.operator == "matches":
            return _regex_predicate(value)
        if kind is bool:
            if value not in GO_BOOLEANS:
                raise FilterError(f"{name} must be true or false, got {value!r}")
            return lambda field: field is GO_BOOLEANS[value]
        if kind is int:
            if not re.fullmatch("-?[0-9]{1,18}", value):
                raise FilterError(f"{name} must be an integer, got {value!r}")
            return lambda field: bool(field == int(value))
        return lambda field: str(field) == value


def _regex_predicate(pattern: str) -> Predicate:
    """Return a predicate that searches a value for the regular expression `pattern`.

    This uses RE2, as Consul does. Python's `re` can backtrack indefinitely, which would block the
    whole process.
    """
    try:
        re2 = import_module("re2")
    except ModuleNotFoundError:
        raise FilterError(
            "`matches` requires the google-re2 package on the agent; try: pip install google-re2"
        ) from None
    options = re2.Options()
    options.log_errors = False
    try:
        expression = re2.compile(pattern, options=options)
    except re2.error as error:
        why = error.args[0].decode(errors="replace") if error.args else "malformed"
        raise FilterError(f"invalid regular expression {pattern!r}: {why}") from None
    return lambda field: expression.search(str(field)) is not None


def _field_example(example: Any, path: tuple[str, ...]) -> Any:
    """Return the sample value at `path`. Raises `FilterError` if the field does not exist."""
    for name in path:
        while isinstance(example, list) and example:
            example = example[0]
        if not isinstance(example, Mapping) or (example and name not in example):
            raise FilterError(f"unknown field {'.'.join(path)}")
        example = example[name] if example else ""
    return example


def _values(row: Any, path: tuple[str, ...]) -> Iterator[Any]:
    """Yield the values at `path`, descending into every list element. Missing keys are skipped."""
    for index, name in enumerate(path):
        if isinstance(row, list):
            for element in row:
                yield from _values(element, path[index:])
            return
        if name not in row:
            return
        row = row[name]
    yield row


class Parser:
    """A recursive-descent parser for filters."""

    def __init__(self, text: str, example: Row) -> None:
        self._tokens = list(_tokens(text))
        self._example = example
        self._next = 0

    def parse(self) -> Predicate:
        """Parse the entire filter and return its predicate."""
        test = self._or(0)
        if self._next < len(self._tokens):
            raise FilterError(f"unexpected token {self._tokens[self._next].text!r}")
        return test

    def _or(self, depth: int) -> Predicate:
        tests = [self._and(depth)]
        while self._accept("or"):
            tests.append(self._and(depth))
        return tests[0] if len(tests) == 1 else lambda row: any(test(row) for test in tests)

    def _and(self, depth: int) -> Predicate:
        tests = [self._not(depth)]
        while self._accept("and"):
            tests.append(self._not(depth))
        return tests[0] if len(tests) == 1 else lambda row: all(test(row) for test in tests)

    def _not(self, depth: int) -> Predicate:
        if depth > MAX_DEPTH:
            raise FilterError(f"the filter is nested more than {MAX_DEPTH} levels deep")
        if self._accept("not"):
            inner = self._not(depth + 1)
            return lambda row: not inner(row)
        if self._accept("("):
            test = self._or(depth + 1)
            self._expect(")")
            return test
        return self._match().test(self._example)

    def _match(self) -> Match:
        first = self._next_token()
        path = self._path(first) if first.kind == "name" else ()
        value = ".".join(path) if path else _unquoted(first)
        negated = self._accept("not")
        if self._accept("in"):
            return Match(self._path(self._next_token()), "in", value, negated)
        if not path:
            raise FilterError(f"expected `in` or `not in` after {first.text}")
        if not negated and self._accept("is"):
            negated = self._accept("not")
            self._expect("empty")
            return Match(path, "empty", "", negated)
        for sign, operator in (("contains", "in"), ("matches", "matches")):
            if self._accept(sign):
                return Match(path, operator, self._value(), negated)
        for sign, unequal in (("==", False), ("!=", True)):
            if not negated and self._accept(sign):
                return Match(path, "equal", self._value(), unequal)
        raise FilterError(f"expected an operator after {value}")

    def _value(self) -> str:
        token = self._next_token()
        return ".".join(self._path(token)) if token.kind == "name" else _unquoted(token)

    def _path(self, first: Token) -> tuple[str, ...]:
        """Parse a field path that starts with the already consumed token `first`."""
        if first.kind != "name":
            raise FilterError(f"expected a field, got {first.text}")
        names = [first.text]
        while True:
            if self._accept("."):
                name = self._next_token()
                if name.kind != "name":
                    raise FilterError(f"expected a field name, got {name.text}")
                names.append(name.text)
            elif self._accept("["):
                key = self._next_token()
                if key.kind != "text":
                    raise FilterError("a key in brackets must be in quotes")
                names.append(_unquoted(key))
                self._expect("]")
            else:
                return tuple(names)

    def _next_token(self) -> Token:
        if self._next == len(self._tokens):
            raise FilterError("unexpected end of filter")
        self._next += 1
        return self._tokens[self._next - 1]

    def _accept(self, text: str) -> bool:
        """Consume the next token if it equals `text`. Quoted strings never match keywords."""
        if self._next == len(self._tokens):
            return False
        kind, next_text = self._tokens[self._next]
        if next_text != text or kind == "text":
            return False
        self._next += 1
        return True

    def _expect(self, text: str) -> None:
        if not self._accept(text):
            raise FilterError(f"missing {text!r}")


def _tokens(text: str) -> Iterator[Token]:
    text = text.rstrip()
    offset = 0
    while offset < len(text):
        match = _TOKENS.match(text, offset)
        if match is None:
            raise FilterError(f"unexpected input {text[offset:].strip()[:20]!r}")
        assert match.lastgroup is not None
        yield Token(match.lastgroup, match[match.lastgroup])
        offset = match.end()


def _unquoted(token: Token) -> str:
    """Return the value of a literal token, with quotes removed and escapes resolved."""
    if token.kind == "mark":
        raise FilterError(f"unexpected token {token.text!r}")
    if token.kind == "number" or token.text[0] == "`":
        return token.text.strip("`")

    def character(match: re.Match[str]) -> str:
        code = match[1] or match[2] or match[3]
        if code is None:
            return _SIMPLE_ESCAPES.get(match[4], match[4])
        if int(code, 16) > 0x10FFFF:
            raise FilterError(f"invalid Unicode escape {match[0]}")
        return chr(int(code, 16))

    return _ESCAPES.sub(character, token.text[1:-1])
