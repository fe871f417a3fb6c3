"""Runs the two shortest rounds of the soak test."""

import pytest

from tests.soak.__main__ import main


@pytest.mark.long
@pytest.mark.timeout(600)
def test_soak_loses_no_write_and_leaks_no_resource() -> None:
    assert main(["--seconds", "20", "--seed", "1"]) == 0
