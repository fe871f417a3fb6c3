"""A blocking HTTP/2 and gRPC client that needs only h2."""

import socket

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, StreamEnded, StreamReset

GET = [(":method", "GET"), (":scheme", "http"), (":authority", "localhost"), (":path", "/healthz")]


class Channel:
    """An HTTP/2 client that sends headers exactly as given."""

    def __init__(self, address):
        host, port = address.split(":")
        self.socket = socket.create_connection((host, int(port)), 20)
        self.http = H2Connection(
            H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        self.http.initiate_connection()
        self.events = []

    def close(self):
        self.socket.close()

    def request(self, headers, body=None):
        stream = self.http.get_next_available_stream_id()
        self.http.send_headers(stream, headers, end_stream=body is None)
        if body is not None:
            self.http.send_data(stream, body, end_stream=True)
        return stream

    def call(self, path, message=b"", metadata=()):
        headers = [(":method", "POST"), *GET[1:3], (":path", path)]
        headers += [("content-type", "application/grpc"), *metadata]
        return self.request(headers, b"\0" + len(message).to_bytes(4) + message)

    def flush(self):
        self.socket.sendall(self.http.data_to_send())

    def wait(self, stream, kind=StreamEnded | StreamReset):
        """Return the events of `stream`, once there is one of type `kind`."""
        while True:
            found = [each for each in self.events if getattr(each, "stream_id", 0) == stream]
            if any(isinstance(each, kind) for each in found):
                return found
            self.flush()
            data = self.socket.recv(65536)
            self.events += self.http.receive_data(data)
            assert data
            assert not any(isinstance(each, ConnectionTerminated) for each in self.events)
