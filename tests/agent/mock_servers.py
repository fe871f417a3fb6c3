"""A server that sends a prepared response, to stand for a faulty agent or proxy."""

import socket
import threading


def serve_once(listener: socket.socket, response: bytes) -> threading.Thread:
    """Accept one connection, send `response` to its first request, and close the connection."""

    def run() -> None:
        connection, _ = listener.accept()
        with connection:
            while b"\r\n\r\n" not in connection.recv(65536):
                pass
            connection.sendall(response)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def url(listener: socket.socket) -> str:
    return f"http://127.0.0.1:{listener.getsockname()[1]}"
