"""The bridge to a real RabbitMQ loses no messages when the broker or the leader is killed."""

import os
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager, suppress

import kombu
import pytest

from tests.examples.example import WAIT_TIMEOUT_SECONDS
from tests.ports import is_listening
from tests.waiting import until

pytestmark = pytest.mark.needs("rabbitmq-server")

# Debian's wrapper script switches to the service user, so prefer the executable that it calls.
BROKER_PATH = f"/usr/lib/rabbitmq/bin{os.pathsep}{os.environ['PATH']}"

QUEUES = "to-cluster", "from-cluster"


class Broker:
    """A RabbitMQ server with its own directory, ports and port mapper, all on loopback."""

    def __init__(self, directory):
        with ExitStack() as stack:
            free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
            port, between_nodes, mapper = [str(each.getsockname()[1]) for each in free]
        self.url = f"amqp://127.0.0.1:{port}"
        self._log = directory / "log"
        self._data = directory / "data"
        self._env = os.environ | {
            # Erlang stores its cookie in the home directory.
            "HOME": str(directory),
            # Without this, a shell remains between this process and the broker.
            "RUNNING_UNDER_SYSTEMD": "1",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": mapper,
            "RABBITMQ_NODENAME": "test@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": port,
            "RABBITMQ_DIST_PORT": between_nodes,
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_MNESIA_BASE": str(self._data),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_CONF_ENV_FILE": str(directory / "none"),
            "RABBITMQ_CONFIG_FILE": str(directory / "none"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "none"),
        }
        self._mapper = subprocess.Popen(["epmd"], env=self._env)
        # Otherwise the broker starts its own port mapper, which would outlive the test.
        until(lambda: is_listening(int(mapper)))
        self.start()

    def start(self):
        """Start the broker. It begins accepting connections a few seconds later."""
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                [shutil.which("rabbitmq-server", path=BROKER_PATH)],
                env=self._env, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def save_declarations(self):
        """Make the broker write its metadata to disk."""
        command = [shutil.which("rabbitmqctl", path=BROKER_PATH), "eval", "ok = mnesia:sync_log()."]
        subprocess.run(command, env=self._env, check=True)

    def freeze(self):
        """Pause the broker while its connections stay open."""
        os.killpg(self._process.pid, signal.SIGSTOP)

    def kill(self):
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def close(self):
        self.kill()
        self._mapper.kill()
        self._mapper.wait()

    @contextmanager
    def connected(self):
        """Yield a connection as soon as the broker accepts it."""
        with kombu.Connection(self.url) as connection:

            def try_connect():
                assert self._process.poll() is None, self._log.read_text("utf-8")
                with suppress(*connection.connection_errors):
                    return connection.connect()

            until(try_connect, WAIT_TIMEOUT_SECONDS)
            yield connection


@pytest.fixture
def broker(tmp_path_factory, monkeypatch):
    made = Broker(tmp_path_factory.mktemp("broker"))
    monkeypatch.setenv("AMQP_URL", made.url)
    yield made
    made.close()


@pytest.mark.long
def test_bridge_loses_no_message_when_broker_and_leader_are_killed(broker, example):
    site = example("message_queues")
    broadcasts = site.observer.broadcasts("from the queue")
    published, early, late = [
        {f"{kind} {number}" for number in range(count)}
        for kind, count in (("in", 150), ("early", 20), ("late", 20))
    ]
    processes, received = {}, set()

    def start(*words):
        before = site.alive
        process = site.start("python", *words)
        until(lambda: site.alive - before, WAIT_TIMEOUT_SECONDS)
        (address,) = site.alive - before
        processes[address] = process

    def receive(number):
        """Wait until the cluster has received `number` more messages."""
        wanted = len(received) + number
        while len(received) < wanted:
            received.add(broadcasts.get(timeout=WAIT_TIMEOUT_SECONDS).payload)

    # The broker is not accepting connections yet.
    start(*early)
    with broker.connected() as connection:
        channel = connection.channel()
        for name in QUEUES:
            kombu.Queue(name, channel=channel).declare()
        # RabbitMQ confirms a declaration before saving it. If it is killed in between, it loses the
        # queue together with its confirmed messages.
        broker.save_declarations()
        channel.tx_select()
        for word in published:
            connection.Producer(channel).publish(word, routing_key="to-cluster")
        channel.tx_commit()

    receive(50)
    broker.freeze()
    start(*late)
    # The frozen broker confirms nothing, so all late messages stay pending.
    until(lambda: late <= {*site.observer.map("to the queue").values()})
    broker.kill()
    broker.start()
    receive(50)
    processes.pop(site.observer.leader("message queues").address).kill()
    receive(len(published) - len(received))
    assert received == published

    arrived = set()
    with broker.connected() as connection, connection.SimpleQueue("from-cluster") as queue:
        while arrived != early | late:
            arrived.add(queue.get(timeout=WAIT_TIMEOUT_SECONDS).body)
    until(lambda: not site.observer.map("to the queue"))
    (other,) = processes.values()
    other.terminate()
    assert other.wait(WAIT_TIMEOUT_SECONDS) == 0, site.log
