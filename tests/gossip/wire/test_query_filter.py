"""Query filters and glob matching."""

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.member import MAX_TAGS_BYTES
from coterie.gossip.wire.query_filter import glob_match, where


@given(st.text("ab*?", max_size=8), st.text("ab", max_size=8))
def test_glob_matches_like_the_equivalent_regular_expression(pattern: str, text: str) -> None:
    wildcards = {"*": ".*", "?": "."}
    expression = "".join(wildcards.get(char, re.escape(char)) for char in pattern)
    assert glob_match(pattern, text) == bool(re.fullmatch(expression, text))


@given(st.text("ab*?", max_size=8), st.text("ab\n", max_size=8))
def test_wildcards_match_newlines(pattern: str, text: str) -> None:
    wildcards = {"*": ".*", "?": "."}
    expression = "".join(wildcards.get(char, re.escape(char)) for char in pattern)
    assert glob_match(pattern, text) == bool(re.fullmatch(expression, text, re.DOTALL))


@pytest.mark.parametrize(
    "pattern",
    [
        "*a" * 120 + "b",  # A backtracking regular expression would take exponential time.
        "*" + "a" * 250 + "b",
        "*" + "?" * 125 + "a" * 124 + "b",
        "".join(f"*?{chr(ord('b') + number)}" for number in range(80)),
    ],
)
def test_pathological_patterns_are_fast(pattern: str) -> None:
    """Every member evaluates the pattern, and is blocked while it does."""
    took = []
    for _ in range(3):
        began = time.process_time()
        assert not glob_match(pattern, "a" * MAX_TAGS_BYTES)
        took.append(time.process_time() - began)
    assert min(took) < 0.05


@pytest.mark.parametrize(
    ("selection", "selected"),
    [
        (where(), True),
        (where(names=["web-1"]), True),
        (where(names=["web-2"]), False),
        (where(tags={"role": "web", "zone": ""}), True),
        (where(tags={"role": "we"}), False),
        (where(tags={"none": ""}), False),
        (where(patterns={"role": "w*"}, tags={"zone": ""}), True),
        (where(patterns={"zone": "?"}), False),
        (where(patterns={"none": "*"}), False),
    ],
)
def test_filter_selects_by_name_tag_and_pattern(selection: object, selected: bool) -> None:
    assert selection.selects("web-1", {"role": "web", "zone": ""}) == selected  # type: ignore[attr-defined]
