"""Sends raw bytes to an HTTP server."""

import socket
from contextlib import suppress

HOST = "Host: localhost\r\n"


def exchange(address, *parts):
    """Send `parts` one by one, and return all output until the agent closes the connection."""
    host, port = address.split(":")
    output = b""
    connected = socket.create_connection((host, int(port)), timeout=20)
    with connected as connection, suppress(ConnectionError):
        for part in parts:
            connection.sendall(part.encode("latin-1"))
        connection.shutdown(socket.SHUT_WR)
        while more := connection.recv(65536):
            output += more
    return output.decode("latin-1")
