"""Measures the HTTP API of real agents over loopback.

Requests are measured by the CPU time that the agent spends on them, so results depend neither on
the client's speed nor on other load. Requests arrive on `CONNECTIONS` concurrent connections, as
they would on a busy agent.
"""

from contextlib import ExitStack
from http.client import HTTPResponse
from socket import create_connection, socket

from coterie.bench.agents import Server
from coterie.gossip import Address

CONNECTIONS = 16
REQUESTS = 3_000
"""Number of requests per run."""


def cpu_per_request(
    server: Server,
    method: str,
    path: str,
    body: str = "",
    headers: str = "",
    count: int = REQUESTS,
    connections: int = CONNECTIONS,
) -> float:
    """Return the CPU seconds that `server` spends per request."""
    request = encode_request(method, path, body, headers)
    client_count = min(connections, count)
    rounds = count // client_count
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(server.http)) for _ in range(client_count)]

        def send_round() -> None:
            for client in clients:
                client.sendall(request)
            for client in clients:
                read_response(client)

        # Warm up the connections before measuring.
        send_round()
        cpu_before = server.cpu_seconds()
        for _ in range(rounds):
            send_round()
        return (server.cpu_seconds() - cpu_before) / (rounds * client_count)


def connect(address: str) -> socket:
    return create_connection(Address.parse(address.removeprefix("http://")), timeout=60)


def encode_request(method: str, path: str, body: str = "", headers: str = "") -> bytes:
    """Encode a request as a single buffer, because two writes would wake the agent twice."""
    if body:
        headers += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}".encode("ascii")


def read_response(connection: socket) -> HTTPResponse:
    """Read a complete response and assert that it reports success."""
    response = HTTPResponse(connection)
    response.begin()
    text = response.read()
    assert response.status < 300, text
    return response
