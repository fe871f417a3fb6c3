"""Splits the commands of a script into words, like a POSIX shell that expands nothing.

`shlex` does not do that. It cuts `a#b` at the `#`, keeps the line break after a backslash, and does
not tell a quoted `;` from an operator. It also needs 20 s for a word of 1 MB.
"""

import re
from collections.abc import Iterator

from coterie.cli.subcommands.common import UsageError

PIECE = re.compile(
    r"""
      '(?P<single>[^']*+)'?
    | "(?P<double>(?:[^"\\]++|\\.)*+)"?
    | (?P<continuation>\\(?:\r\n?|\n))
    | \\(?P<escaped>.)
    | (?P<space>[ \t\r\n]+)
    | (?P<operator>[;&|<>]|\$')
    | (?P<bare>[^ \t\r\n'"\\;&|<>$]+|\$)
    """,
    re.VERBOSE | re.DOTALL,
)
"""A part of a line. A quotation that is not closed takes the rest, with the line break."""

ESCAPE_IN_DOUBLE_QUOTES = re.compile(r'\\(?:\r\n?|\n|([$`"\\]))')


def read_words(line: str, following: Iterator[str]) -> list[str]:
    """Return the words of the command that begins in `line`.

    A further line is taken from `following` only if a quotation or a backslash continues the
    command, because the writer of the script may be waiting for the command's result.

    Raises:
        UsageError: The command has an operator, or the script ends within the command.
    """
    words: list[list[str]] = [[]]
    while (opening := _split_line(line, words)) is not None:
        if not (line := next(following, "")):
            raise UsageError("the script ends inside a quotation, or with a backslash")
        line = opening + line
    return ["".join(pieces) for pieces in words if pieces]


def _split_line(line: str, words: list[list[str]]) -> str | None:
    """Add the pieces of `line` to `words`. Return None if the command ends with this line.

    Otherwise return the quote that is still open, or an empty string after a backslash.
    """
    opening = None
    for piece in PIECE.finditer(line if line.endswith(("\r", "\n")) else f"{line}\n"):
        match piece.lastgroup:
            case "bare" if piece[0].startswith("#") and not words[-1]:
                return None
            case "operator":
                remedy = "write one subcommand per line, and put data in single quotes"
                raise UsageError(f"a script has no shell that could run {piece[0]}", remedy=remedy)
            case "space":
                words.append([])
                opening = None
            case "continuation":
                opening = ""
            case "double":
                words[-1].append(ESCAPE_IN_DOUBLE_QUOTES.sub(r"\1", piece["double"]))
                opening = '"'
            case "single":
                words[-1].append(piece["single"])
                opening = "'"
            case str(group):
                words[-1].append(piece[group])
    # Only the last piece counts, and it has the line break. A closed quotation is never the last.
    return opening
