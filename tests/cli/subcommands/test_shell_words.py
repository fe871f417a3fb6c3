"""A script is split into words as sh splits it, without any expansion."""

import io
import shlex
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cli.subcommands.common import UsageError
from coterie.cli.subcommands.shell_words import read_words
from tests.marks import unix_only

PLAIN = "ab#é=-"
SPECIAL = " \t\n'\"\\;&|<>$`#*("


def split(text):
    lines = io.StringIO(text, newline="")
    return read_words(next(lines, ""), lines)


def quoted(template, parts):
    return st.lists(parts, max_size=4).map(lambda texts: template.format("".join(texts)))


ESCAPED = st.sampled_from(PLAIN + SPECIAL).map("\\{}".format)
PIECES = st.one_of(
    st.sampled_from([*PLAIN, " ", "\t"]),
    ESCAPED,
    quoted("'{}'", st.sampled_from(PLAIN + SPECIAL.replace("'", ""))),
    quoted('"{}"', ESCAPED | st.sampled_from(PLAIN + " \n';&|<>*(")),
)


def is_one_command(pieces):
    """Return whether no comment hides the start of a quotation, whose other lines sh would run."""
    commented = pieces[pieces.index("#") :] if "#" in pieces else []
    return "\n" not in "".join(commented)


@unix_only("sh")
@given(st.lists(PIECES, max_size=12).filter(is_one_command))
def test_words_equal_those_of_sh(pieces):
    command = f"first {''.join(pieces)}\n"
    script = f"printf '%s\\0' {command}".encode()
    printed = subprocess.run(["sh"], input=script, capture_output=True, check=True).stdout
    assert split(command) == printed.decode().split("\0")[:-1]


@given(st.lists(st.text(st.characters(codec="utf-8"))))
def test_words_survive_the_quoting_of_shlex(words):
    assert split(shlex.join(words)) == words


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a#b $HOME * # it's > a comment \\", ["a#b", "$HOME", "*"]),
        (r'"a \"b\" \$c \d" e\ f', [r'a "b" $c \d', "e f"]),
        ("\t# comment", []),
        ("'a\r\nb' c\\\r\nd\rnext", ["a\r\nb", "cd"]),
        ("'a\\\nb' \"$'\" cost$", ["a\\\nb", "$'", "cost$"]),
    ],
)
def test_nothing_is_expanded(text, words):
    assert split(text) == words


@pytest.mark.parametrize(
    "text", ["a; b", "a && b", "a|b", "a <b", "a 2>b", "$'a'", "'open\n", '"open\\"', "a \\\n"]
)
def test_operator_or_open_end_is_refused(text):
    with pytest.raises(UsageError):
        split(text)


@pytest.mark.parametrize("first", ["a # it's \\\n", "'a\n'\n", "a\\\n\n"])
def test_line_after_the_command_is_not_read(first):
    lines = io.StringIO(f"{first}next\n")
    read_words(next(lines), lines)
    assert lines.read() == "next\n"
