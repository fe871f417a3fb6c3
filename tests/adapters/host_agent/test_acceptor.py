"""The acceptor logs why it drops a connection, and never waits for one worker."""

import socket

import pytest

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.acceptor import Acceptor, Connection
from coterie.adapters.host_agent.commit_queue import CommitQueue
from coterie.adapters.host_agent.protocol import encode


@pytest.mark.parametrize("is_quick", [True, False])
@pytest.mark.parametrize("error", [KeyError, OSError, BrokenPipeError])
def test_only_an_unexpected_error_is_logged(tmp_path, caplog, is_quick, error):
    def fail(*_):
        raise error("planted")

    acceptor = Acceptor(fail, lambda *_: is_quick and fail(), CommitQueue(lambda _: None), list)
    acceptor.listen([tmp_path / "socket"])
    acceptor.start()
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(30)
            with files.socket_address(tmp_path / "socket") as address:
                sock.connect(address)
            sock.sendall(encode(["operation", []]))
            assert sock.recv(1) == b""
    finally:
        acceptor.close()
    assert ("Traceback" in caplog.text) == (error is not BrokenPipeError)


def test_response_does_not_block_where_send_ignores_its_flags():
    class MacSocket(socket.socket):
        def send(self, data, _flags=0):
            assert not self.getblocking()
            return super().send(data)

    own, worker = socket.socketpair()
    response = bytes(range(256)) * 10_000
    with MacSocket(fileno=own.detach()) as sock, worker, worker.makefile("rb") as reader:
        connection = Connection(sock)
        connection.executing.acquire()
        connection.finish(response)
        assert reader.read(len(response)) == response
        assert connection.executing.acquire(timeout=30)
