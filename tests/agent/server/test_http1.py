"""Byte-level tests of HTTP/1.1 parsing, with the kinds of requests that real clients send."""

import pytest
import trio

from tests.agent.http.raw_requests import HOST, exchange
from tests.agent.http.served import served

UPGRADE = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
CHUNKED = "Transfer-Encoding: chunked\r\n"


def put(head, body, value="a"):
    return f"PUT /v1/registers/{value} HTTP/1.1\r\n{HOST}{head}\r\n{body}"


GET = f"GET /v1/registers/a HTTP/1.1\r\n{HOST}\r\n"
INNER = f"PUT /v1/registers/inner HTTP/1.1\r\n{HOST}Content-Length: 1\r\n\r\n1"


@pytest.mark.parametrize(
    ("parts", "statuses", "expected_tail"),
    [
        ([put("Content-Length: 5\r\n", '"one"') + GET], [200, 200], '{"value":"one"}'),
        ([put(f"Content-Length: 5\r\n{UPGRADE}", '"two"') + GET], [200, 200], '{"value":"two"}'),
        ([put(f"Content-Length: 5\r\n{UPGRADE}", ""), '"six"', GET], [200, 200], '{"value":"six"}'),
        (
            [put(f"{CHUNKED}{UPGRADE}", '3\r\n"to\r\n2\r\no"\r\n0\r\n\r\n') + GET],
            [200, 200],
            '"too"}',
        ),
        ([put(f"Content-Length: {len(INNER)}\r\n{UPGRADE}", INNER)], [400], "JSON"),
        ([put(CHUNKED, '3\r\n"x"\r\n0\r\nOrigin: http://evil.example\r\n\r\n')], [200], '"x"}'),
        ([put(CHUNKED, "zz\r\n")], [400], "truncated"),
        (
            [put("Transfer-Encoding: gzip, chunked\r\n", "0\r\n\r\n")],
            [501],
            "only supported Transfer-Encoding is chunked",
        ),
        ([put("Expect: 100-continue\r\nContent-Length: 3\r\n", '"y"') + GET], [200, 200], '"y"}'),
        ([put("Expect: 100-continue\r\nContent-Length: 3\r\n", ""), '"z"'], [200], '"z"}'),
        (["GET /healthz HTTP/1.1\nHost: localhost\n\n"], [200], ""),
        (["GET /healthz HTTP/1.1\n", "Host: localhost\n", "\n"], [200], ""),
        (["GET /healthz HTTP/1.0\n\n"], [200], ""),
        ([f"get /healthz HTTP/1.1\r\n{HOST}\r\n{GET}"], [405, 200], ""),
        ([f"BREW /coffee HTTP/1.1\r\n{HOST}\r\n"], [404], "BREW /coffee: no such path"),
        (["GET /healthz HTTP/1.1\r\n\r\n"], [400], "Host"),
        ([f"GET /{'x' * 70_000} HTTP/1.1\r\n{HOST}\r\n"], [431], "65536 bytes"),
        ([f"CONNECT a:1 HTTP/1.1\r\n{HOST}\r\n"], [404], "no such path"),
        (["\x16\x03\x01\x00\n\x01\x00"], [400], ""),
    ],
    ids=range(19),
)
async def test_raw_request_gets_expected_responses(parts, statuses, expected_tail):
    async with served() as address:
        output = await trio.to_thread.run_sync(exchange, address, *parts)
        inner = await trio.to_thread.run_sync(exchange, address, GET.replace("/a", "/inner"))
    responses = output.replace("HTTP/1.1 100 Continue\r\n\r\n", "").split("HTTP/1.1 ")[1:]
    assert [int(response[:3]) for response in responses] == statuses, output
    assert expected_tail in output[-200:]
    assert inner.endswith('{"value":null}'), "a body must never be parsed as a request"
