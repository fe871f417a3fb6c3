"""The index of a Consul list, as a table of cases."""

import pytest

from coterie.agent.consul.blocking_queries import CachedResponse, Result, next_index

VERSION, NOW = 500, 1000

ROWS = {"index": 100, "row_index": 100}
"""A list whose newest row was written at 100."""

CASES = {
    # The fields of the result, the previous index, the client's index, and the expected index.
    "exact index below the previous one": ({"index": 5, "exact": True}, 90, 0, 5),
    "no index of its own": ({}, None, 0, VERSION),
    "newest row": (ROWS, 90, 90, 100),
    "newest row was deleted": (ROWS, 120, 120, VERSION),
    "previous index is ahead of the version": (ROWS, 700, 700, 701),
    "first response after a start": (ROWS | {"index_after_deletion": 300}, None, 0, 300),
    "new deletion": (ROWS | {"deleted_at": 401, "index_after_deletion": 450}, 90, 90, 450),
    "old deletion": (ROWS | {"deleted_at": 400, "index_after_deletion": 450}, 90, 90, 100),
    "client has this index from an earlier run": (ROWS, None, 100, VERSION),
    "client has this index from another agent": (ROWS, 90, 100, 100),
    "client is ahead": (ROWS, 90, 800, 801),
    "client is in the future": (ROWS, 90, NOW + 1, 100),
    "client of a single value is ahead": ({"index": 100}, 90, 800, 100),
}


UNCHANGED_CASES = {
    "newer row with the same content": (ROWS, 90, 90, 90),
    "client is ahead": (ROWS, 90, 800, 90),
    "exact index": ({"index": 5, "exact": True}, 90, 90, 5),
}


def index_of(digest, fields, previous_index, client_index):
    previous = None
    if previous_index is not None:
        previous = CachedResponse(400, previous_index, b"old", 200, b"", "", True, 0, 0)
    return next_index(Result([], **fields), digest, previous, VERSION, client_index, NOW)


@pytest.mark.parametrize("case", CASES)
def test_changed_result_gets_its_index(case):
    *arguments, expected = CASES[case]
    assert index_of(b"new", *arguments) == expected


@pytest.mark.parametrize("case", UNCHANGED_CASES)
def test_unchanged_result_keeps_its_index_unless_the_index_is_exact(case):
    *arguments, expected = UNCHANGED_CASES[case]
    assert index_of(b"old", *arguments) == expected
