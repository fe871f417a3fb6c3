"""A RabbitMQ bridge: every process receives the messages of one queue and can send to another.

    pip install kombu
    python examples/message_queues.py

Start the script in several terminals. Every process prints the messages that arrive in the
`to-cluster` queue, and command-line arguments are sent to the `from-cluster` queue. If you restart
the broker or kill the leader, no message is lost, although some may be delivered twice.

* Make consumers idempotent. An outgoing duplicate has the same `message_id`.
* Incoming messages keep the queue's order. Outgoing messages are ordered by the senders' clocks.
* During a partition, both leaders may publish earlier outgoing messages, and an incoming message
  reaches only one side.
* If `send` raises `SyncTimeout`, the message is still queued. Do not send it again.
* While the broker is down, outgoing messages accumulate in every member's memory. They are lost if
  all members exit without a data directory.
* A message that is too large for a broadcast goes to the queue's dead-letter exchange, if any.
* The leader handles one message at a time, and waits up to 5 s for an unresponsive member. For
  higher throughput, let workers consume the queue directly.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from threading import Thread
from uuid import uuid4

from kombu.connection import Connection
from kombu.entity import Queue
from kombu.message import Message
from kombu.messaging import Producer

from coterie import BlockingNode, Config
from coterie.node import UserEvent

node = BlockingNode(Config.local("queue-example"))
broker = Connection(
    os.environ.get("AMQP_URL", "amqp://localhost"),
    # Make `publish` wait for the broker's confirmation.
    transport_options={"confirm_publish": True},
)
to_cluster = Queue("to-cluster")
from_cluster = Queue("from-cluster")


def send(body: str) -> None:
    """Store a message for the leader to forward, and wait until all members have it."""
    node.map("to the queue")[f"{time.time_ns()} {uuid4()}"] = body
    node.sync(acks="all", timeout=10)


def forward(producer: Producer) -> None:
    """Publish pending messages, oldest first, and remove each one once the broker confirms it."""
    waiting = node.map("to the queue")
    for key, body in sorted(waiting.items()):
        producer.publish(
            body, routing_key=from_cluster.name, declare=[from_cluster],
            delivery_mode="persistent", mandatory=True, message_id=key,
        )  # fmt: skip
        # During a partition, the other side's leader may also have sent and removed it.
        with suppress(KeyError):
            del waiting[key]


def broadcast_and_ack(message: Message) -> None:
    """Broadcast a message, and acknowledge it once all members have received it.

    Members receive the query after the broadcast, so a response proves that the message arrived.
    """
    try:
        node.broadcast("from the queue", message.body)
    # The message exceeds the size limit for broadcasts.
    except ValueError:
        message.reject()
        return
    for _ in node.query("heard", timeout=5):
        pass
    message.ack()


def lead() -> None:
    """Relay messages in both directions while this member is the leader and the broker is up."""
    with node.leadership("message queues") as term, broker.clone() as connection:
        connection.connect()
        producer = connection.Producer()
        with connection.Consumer([to_cluster], on_message=broadcast_and_ack, prefetch_count=1):
            while not term.lost:
                forward(producer)
                # A timeout only means that no message arrived.
                with suppress(TimeoutError):
                    connection.drain_events(timeout=0.1)


def listen(messages) -> None:
    """Print each message. A real application would process the messages here."""
    for message in messages:
        # Any other event reports that messages were missed.
        body = message.payload if isinstance(message, UserEvent) else message
        print(f"{node.name} received {body}", flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with node:
        Thread(target=listen, args=[node.broadcasts("from the queue")], daemon=True).start()
        for word in sys.argv[1:]:
            send(word)
        while True:
            try:
                lead()
            except broker.connection_errors + broker.channel_errors as error:
                print(f"{node.name}: {error!r}", flush=True)
                # Give another member, which may be able to reach the broker, time to take over.
                time.sleep(1)
