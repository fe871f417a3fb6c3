"""Printing: answers as JSON or as a table, and errors; with colours where a person reads them."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TextIO

from coterie.node import json_values as plain
from coterie.node.errors import NodeError

RED, GREEN, YELLOW, FAINT = 31, 32, 33, 2

COLORS = {
    "alive": GREEN,
    "suspect": YELLOW,
    "failed": RED,
    "left": FAINT,
    "MemberJoined": GREEN,
    "MemberRecovered": GREEN,
    "MemberSuspected": YELLOW,
    "MemberFailed": RED,
    "MemberLeft": FAINT,
    "NameConflict": RED,
    "WARNING": YELLOW,
    "ERROR": RED,
    "CRITICAL": RED,
}
"""The colour of a word that begins a line, or that is in the column STATE."""

BRIEF_MAX = 60
"""The characters that a line of 80 has beside the name of a verb."""

WHEN = ("auto", "always", "never")
when = WHEN[0]
"""What `--color` says; `main` sets it."""


def has_color(stream: TextIO | None) -> bool:
    """Whether colours are wanted in what this stream shows: in a terminal, unless `NO_COLOR` is set
    or the terminal has none. `--color` outranks both.
    """
    if when != "auto":
        return when == "always"
    has_some = os.environ.get("TERM", "dumb") != "dumb"
    return is_terminal(stream) and has_some and not os.environ.get("NO_COLOR")


def is_terminal(stream: TextIO | None) -> bool:
    """Whether a person reads this stream. It is None when the process was started without it."""
    return stream is not None and stream.isatty()


def colored(word: str, color: int | None, stream: TextIO | None = None) -> str:
    """The word in this colour, if the stream (stdout unless given) has colours."""
    if color is None or not has_color(stream or sys.stdout):
        return word
    return f"\x1b[{color}m{word}\x1b[0m"


def complain(message: str) -> None:
    if sys.stderr is not None:  # `print` would take stdout instead
        prefix = colored("coterie:", RED, sys.stderr)
        print(prefix, printable(message), file=sys.stderr)


def drop_output() -> None:
    """Point stdout at nothing, so that the interpreter's own flush at its end does not fail too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


@contextmanager
def whole_output(what: str) -> Iterator[None]:
    """For data that is worth nothing in part: it is an error when its reader ends too early."""
    try:
        if sys.stdout is None:
            raise BrokenPipeError
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        if sys.stdout is not None:
            drop_output()
        raise NodeError(f"{what} is not whole: its reader has ended too early") from None


def refused(error: OSError) -> str:
    """What the system does not do, and why."""
    where = f" {error.filename}" if error.filename else ""
    return f"the system refuses{where} ({error.strerror or error})"


def encoding() -> str:
    """That of stdout, which follows the locale."""
    return getattr(sys.stdout, "encoding", None) or "utf-8"


def printable(text: str) -> str:
    """Text for a person: on one line, with control characters escaped, and those that this locale
    does not have.
    """
    return plain.printable(text).encode(encoding(), "backslashreplace").decode(encoding())


def json_text(content: Any) -> str:
    """JSON on one line. Programs read it as UTF-8, so it is ASCII in other locales; and where it
    has half a character.
    """
    text = json.dumps(content, ensure_ascii=False)
    try:
        is_utf_8 = text.isascii() or text.encode(encoding()) == text.encode()
    except UnicodeEncodeError:
        is_utf_8 = False
    return text if is_utf_8 else json.dumps(content)


def print_json(content: Any) -> None:
    """Print the object of the HTTP API, on one line."""
    print(json_text(content), flush=True)


def print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print columns as wide as their widest cell, without decoration, for `cut` and `sort`. The
    words of a column STATE have colours in a terminal.
    """
    lines = [list(header), *([printable(cell) for cell in row] for row in rows)]
    widths = [max(len(cell) for cell in column) for column in zip(*lines, strict=True)]
    for line in lines:
        cells = []
        for title, cell, width in zip(header, line, widths, strict=True):
            shown = colored(cell, COLORS.get(cell)) if title == "STATE" else cell
            cells.append(shown + " " * (width - len(cell)))
        print("  ".join(cells).rstrip())


def brief(text: str | None) -> str:
    """The beginning of a help text, for a list with one line each."""
    for end in " (", ";", ":":
        if text and len(text) > BRIEF_MAX:
            text = text.partition(end)[0]
    return text or ""


def value_text(value: Any) -> str:
    """A value in a table: JSON, so that ``"1"`` and ``1`` differ."""
    return json_text(value)


def rows_of(name: str, value: Any, depth: int = 2) -> Iterator[tuple[str, str]]:
    """A value for a table of names and values: an object has a row for each of its parts, down to
    so many levels, and so has a list of objects. What is empty has none there.
    """
    if isinstance(value, list) and value and isinstance(value[0], Mapping):
        value = dict(enumerate(value, 1))
    if isinstance(value, Mapping) and value and depth:
        for key, part in value.items():
            if not isinstance(part, Mapping | list) or part:
                yield from rows_of(f"{name}.{key}", part, depth - 1)
    else:
        yield name, value_text(value)


def natural(name: str) -> list[tuple[bool, int, str]]:
    """The key that sorts ``web-2`` before ``web-10``."""
    parts = re.split(r"([0-9]+)", name)
    return [(part.isdecimal(), int(part) if part.isdecimal() else 0, part) for part in parts]
