"""Tests of `?filter=` expressions."""

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.agent.consul.filters import FilterError, compile_filter

EXAMPLE = {
    "Name": "",
    "Port": 0,
    "On": False,
    "Tags": [],
    "Meta": {},
    "Node": {"Name": ""},
    "Checks": [{"Status": ""}],
}
WORDS = ["", "a", "b", "ab", "passing", "not", 'q"\\', "é\n", "7"]
words = st.sampled_from(WORDS)
keys = st.sampled_from(["a", "b-c", "in"])

rows = st.fixed_dictionaries(
    {
        "Name": words,
        "Port": st.integers(0, 9),
        "On": st.booleans(),
        "Tags": st.lists(words, max_size=3),
        "Meta": st.dictionaries(keys, words, max_size=2),
        "Node": st.fixed_dictionaries({"Name": words}),
        "Checks": st.lists(st.fixed_dictionaries({"Status": words}), min_size=1, max_size=2),
    }
)


def quoted(word):
    """Return a strategy for the ways to write `word` as a filter literal."""
    forms = [json.dumps(word)]
    if word.isalpha() and word.isascii() and word != "not":
        forms.append(word)
    if "`" not in word:
        forms.append(f"`{word}`")
    return st.sampled_from(forms)


@st.composite
def matches(draw):
    """Generate a single comparison as a pair of filter text and reference predicate."""
    word = draw(words)
    text, negated = draw(quoted(word)), draw(st.booleans())
    no, unequal = ("not ", "!=") if negated else ("", "==")
    number = draw(st.integers(0, 9))
    key = draw(keys)
    form, predicate = draw(
        st.sampled_from(
            [
                (f"Name {unequal} {text}", lambda row: row["Name"] == word),
                (f"Node.Name{unequal}{text}", lambda row: row["Node"]["Name"] == word),
                (f"Port {unequal} {number}", lambda row: row["Port"] == number),
                (f'Port {unequal} "{number}"', lambda row: row["Port"] == number),
                (f"On {unequal} true", lambda row: row["On"]),
                (f"On {unequal} 0", lambda row: not row["On"]),
                (f"{text} {no}in Tags", lambda row: word in row["Tags"]),
                (f"Tags {no}contains {text}", lambda row: word in row["Tags"]),
                (f"Name {no}contains {text}", lambda row: word in row["Name"]),
                (f"Tags is {no}empty", lambda row: not row["Tags"]),
                (f'"{key}" {no}in Meta', lambda row: key in row["Meta"]),
                (f'Meta["{key}"] {unequal} {text}', lambda row: row["Meta"].get(key) == word),
                (f'Meta["{key}"] is {no}empty', lambda row: not row["Meta"].get(key)),
                (f"Meta.a {unequal} {text}", lambda row: row["Meta"].get("a") == word),
            ]
        )
    )
    return form, lambda row: predicate(row) != negated


def joined(inner):
    """Return a strategy that combines filters from `inner` with boolean operators."""

    def both(parts):
        (left, one), (right, other) = parts
        return [
            (f"({left}) and ({right})", lambda row: one(row) and other(row)),
            (f"({left})or({right})", lambda row: one(row) or other(row)),
            (f"not ({left})", lambda row: not one(row)),
        ]

    return st.tuples(inner, inner).flatmap(lambda parts: st.sampled_from(both(parts)))


@given(st.recursive(matches(), joined, max_leaves=6), rows)
def test_filter_agrees_with_reference_predicate(filter_, row):
    text, predicate = filter_
    assert compile_filter(text, EXAMPLE)(row) == predicate(row)


@given(st.lists(st.tuples(matches(), st.sampled_from(["and", "or"])), min_size=2, max_size=5), rows)
def test_and_has_higher_precedence_than_or(parts, row):
    text = "".join(f"{form} {word} " for (form, _), word in parts)
    text = text[: text.rstrip().rindex(" ")]
    alternatives = [[]]
    for (_, predicate), word in parts:
        alternatives[-1].append(predicate(row))
        if word == "or":
            alternatives.append([])
    expected = any(all(each) for each in alternatives if each)
    assert compile_filter(text, EXAMPLE)(row) == expected


@given(st.text(st.sampled_from(' "`()[].!=\\abNameinotPort7é'), max_size=40), rows)
def test_arbitrary_input_compiles_or_raises_filter_error(text, row):
    with suppress(FilterError):
        assert compile_filter(text, EXAMPLE)(row) in (True, False)


def test_path_through_list_matches_if_any_element_matches():
    row = {"Checks": [{"Status": "passing"}, {"Status": "warning"}]}
    assert compile_filter("Checks.Status != passing", EXAMPLE)(row)
    assert compile_filter("Checks.Status == warning", EXAMPLE)(row)
    assert not compile_filter("Checks.Status == critical", EXAMPLE)(row)


@pytest.mark.needs_packages("google-re2")
def test_regex_matching_avoids_catastrophic_backtracking():
    row = {"Name": "a" * 4000 + "b"}
    assert not compile_filter('Name matches "^(a+)+$"', EXAMPLE)(row)
    assert compile_filter("Name not matches `^b` and Name matches `a{3}b$`", EXAMPLE)(row)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "unexpected end"),
        ("Name", "expected an operator"),
        ("Name = a", "unexpected input"),
        ("Name == a b", "unexpected token"),
        ("Name ==", "unexpected end"),
        ("(Name == a", "missing"),
        ('Name == "a', "unexpected input"),
        ("Names == a", "unknown field Names"),
        ("Node == a", "several values"),
        ("Node.Name.x == a", "unknown field"),
        ("Port == a", "must be an integer"),
        ("Port is empty", "not a string"),
        ("On == yes", "true or false"),
        ("Tags == a", "several values"),
        ("7 == Port", "`in`"),
        ("a in 7", "expected a field"),
        ('"a" in "ab"', "expected a field"),
        ("Meta[a] == b", "quotes"),
        ("not " * 60 + "On == true", "levels deep"),
        ("(" * 4000, "levels deep"),
        ("Name == a or " * 1000, "characters"),
    ],
)
def test_invalid_filter_is_rejected(text, message):
    with pytest.raises(FilterError, match=message):
        compile_filter(text, EXAMPLE)
