"""Parsing of durations."""

import pytest

from coterie.node.configuration.durations import duration_seconds


@pytest.mark.parametrize(
    ("text", "length"), [("500ms", 0.5), ("2s", 2.0), ("2", 2.0), ("1.5m", 90.0), ("1h", 3600.0)]
)
def test_valid_duration_is_parsed(text: str, length: float) -> None:
    assert duration_seconds(text) == length


@pytest.mark.parametrize("text", ["", "s", "-1s", "1y", "1e3", "nan", "inf", "1 s", "9" * 400])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a valid duration"):
        duration_seconds(text)
