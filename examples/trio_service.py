"""A trio service whose processes share a visitor counter.

    python examples/trio_service.py 9001
    nc 127.0.0.1 9001

Start the service in several terminals, each with a different port.
"""

import signal
import sys

import trio

from coterie import Config, Node

node = Node(Config.local("trio-example"))


async def greet(stream: trio.SocketStream) -> None:
    """Count a visitor and reply with the total across all processes."""
    async with stream:
        node.counter("visitors").increment()
        text = f"{node.name}: visitor {node.counter('visitors').value}\n"
        await stream.send_all(text.encode())


async def main(port: int) -> None:
    """Serve until SIGTERM or SIGINT, then leave."""
    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with node, trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_listeners, greet, listeners)
            await anext(signals)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]))
