"""The header `Prefer` follows RFC 7240."""

import pytest
from starlette.requests import Request

from coterie.agent.http.requests.bodies import preferences


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ([], set()),
        (["Respond-Async, wait = 10; unit=s"], {"respond-async", "wait=10"}),
        (["return=representation, return=minimal"], {"return=representation"}),
        (["return=representation", "RETURN=minimal"], {"return=representation"}),
        (['note="a, new-key, \\"b\\""'], {'note=a, new-key, "b"'}),
        (['note; text="a,new-key", return="minimal"'], {"note", "return=minimal"}),
        (['new-key=""', "return=Minimal"], {"new-key", "return=Minimal"}),
        (['note="open, new-key', "respond-async"], {"note=open, new-key", "respond-async"}),
    ],
)
def test_preferences_are_parsed(headers, expected):
    request = Request({"type": "http", "headers": [(b"prefer", each.encode()) for each in headers]})
    assert preferences(request) == expected
