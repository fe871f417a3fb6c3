"""The requests that the acceptor's own thread applies, and their commits."""

import copyreg
import socket
import sqlite3
import sys
from contextlib import ExitStack, closing, suppress
from queue import SimpleQueue
from threading import Event, Semaphore, current_thread
from types import SimpleNamespace

import pytest

from coterie import BlockingNode, Config
from coterie.adapters import use
from coterie.adapters.host_agent import commit_queue, files
from coterie.adapters.host_agent.launch import Launch
from coterie.adapters.host_agent.protocol import Channel, Status, decode_error, encode, monotonic
from coterie.adapters.host_agent.roles import Phase
from coterie.adapters.host_agent.server import Server, WarningQueue
from coterie.adapters.host_agent.shared_memory import MemoryWriter
from coterie.adapters.operations import OPERATIONS, forget_handles
from coterie.adapters.operations.mirror import Mirror
from coterie.adapters.shared_node import _Shared
from coterie.node import internal_api
from coterie.node.coordination.handles import runtime_of
from coterie.node.driver import caller_commits
from coterie.node.errors import CallTimeout, DiskError, NodeError
from coterie.node.operations import write_acks
from coterie.node.storage.disk import Disk
from coterie.node.threaded.base import run_in_node_thread
from tests.adapters.host_agent.hosts import kill
from tests.node.threaded_nodes import config
from tests.waiting import eventually, until

FULL = 2
"""The value of `PRAGMA synchronous` with which SQLite syncs each transaction."""


def save(key):
    return "sessions.save", ["sessions", key, "data", 1000, None]


def find(key):
    return "sessions.find", ["sessions", key]


def cache(*calls, wait="members"):
    return "cache", ["cache", 1000, 3, False, wait, calls]


class Client(Channel):
    def send(self, request):
        self.sock.sendall(encode(request))

    def response(self):
        while (message := self.receive())[0] == Status.WORKING:
            pass
        if message[0] == Status.ERROR:
            raise decode_error(*message[1])
        return message[1]

    def __call__(self, request):
        self.send(request)
        return self.response()


class Site:
    """A server and its node in this process. The test observes the commits, and can delay them."""

    def __init__(self, directory, stack):
        self._stack, self._path = stack, directory / "socket"
        self.node = BlockingNode(config("agent", data_dir=directory / "data"))
        self.node.start()
        stack.callback(self._close_node)
        use(self.node)
        until(lambda: self.node.readiness.ready)
        internal_api.block_for_commit(self.node)
        self.disk, self.peer = runtime_of(self.node).disk, runtime_of(self.node).peer
        self.commits, self._connections = [], set()
        self.began, self.permits = SimpleQueue(), None
        self.disk._commit = self._commit
        owner = SimpleNamespace(is_running=True, has_its_database=lambda: True, check_files=list)
        owner.share_memory = lambda _sock: None
        self.server = Server(owner, "fingerprint", WarningQueue())
        self.server.acceptor.listen([self._path])
        self.server.acceptor.start()
        self.server.resume()
        stack.callback(self._close_server)
        stack.callback(self.resume_disk)

    def _close_server(self):
        if self.server.phase is not Phase.EXITING:
            self.server.pause(Phase.EXITING)
        self.server.close()
        for connection in self._connections:
            connection.sock.close()

    def _close_node(self):
        with suppress(NodeError):
            self.node.close()
        forget_handles()

    def _commit(self, records, **options):
        self.began.put(None)
        if permits := self.permits:
            assert permits.acquire(timeout=60)
        changes = self.disk._database.total_changes
        Disk._commit(self.disk, records, **options)
        self.commits.append(
            SimpleNamespace(
                text=repr(records),
                is_synced=self.disk._database.execute("PRAGMA synchronous").fetchone() == (FULL,),
                rows=self.disk._database.total_changes - changes,
                is_in_acceptor=current_thread() in self.server.acceptor._leaders,
            )
        )

    def stall_disk(self):
        self.began, self.permits = SimpleQueue(), Semaphore(0)

    def resume_disk(self):
        permits, self.permits = self.permits, None
        if permits:
            permits.release(100)

    def commit_of(self, key):
        return next((each for each in self.commits if key in each.text), None)

    def is_durable(self, key):
        later = self.commits[self.commits.index(self.commit_of(key)) :]
        return any(each.is_synced for each in later)

    def connect(self):
        """Return a client whose connection the acceptor's own thread serves."""
        client = Client(self._stack.enter_context(socket.socket(socket.AF_UNIX)))
        client.sock.settimeout(60)
        with files.socket_address(self._path) as address:
            client.sock.connect(address)
        client(Launch.of_this_process(Config.local("shop"))._replace(fingerprint="fingerprint"))
        assert client(find("missing")) is None
        self._connections |= self.server.acceptor.connections
        return client


@pytest.fixture
def site(tmp_path, monkeypatch):
    for name in "agent", "node", "started", "ready":
        monkeypatch.setattr(_Shared, name, None)
    # Once another test has imported Dask, errors are pickled with tblib, which a worker refuses.
    for kind in [kind for kind in copyreg.dispatch_table if issubclass(kind, Exception)]:
        monkeypatch.delitem(copyreg.dispatch_table, kind)
    # On a busy machine, these timeouts would send requests to other threads, or end their wait.
    monkeypatch.setattr(caller_commits, "LOCK_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(commit_queue, "DISK_TIMEOUT_SECONDS", 60)
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.parametrize("write", [save, lambda key: cache(("put", key, b"", 9), wait="commit")])
def test_awaited_write_is_synced_before_its_response(site, write):
    client = site.connect()
    for key in (f"key-{n}." for n in range(20)):
        client(cache(("put", "other", key.upper().encode(), None)))
        assert client(write(key))
        assert site.is_durable(key)
    assert any(each.is_in_acceptor and each.is_synced for each in site.commits)


def test_unsynced_commit_is_confirmed_only_after_its_sync(site):
    client = site.connect()
    persistence = site.peer.components.persistence

    unsynced = []

    def write_without_sync():
        key = f"key-{len(site.commits)}."
        client(cache(("put", key, b"", None)))
        until(lambda: site.commit_of(key))
        with runtime_of(site.node).lock.held():
            context = site.peer.store.context.copy()
            is_confirmed = persistence.committed_context.covers(context)
            if not site.is_durable(key):
                assert not is_confirmed
                assert not site.disk.has_saved(site.disk.save_count)
                unsynced.append((key, context))
        return unsynced

    until(write_without_sync)
    ((key, context),) = unsynced
    until(lambda: persistence.committed_context.covers(context))
    assert site.is_durable(key)
    # The checksum alone may be unchanged, and SQLite would then skip the fsync.
    assert all(each.rows > 1 for each in site.commits)


def test_flush_syncs_an_earlier_unsynced_commit(site):
    site.connect()(cache(("put", "key", b"", None)))
    until(lambda: site.commit_of("key"))
    internal_api.block_for_commit(site.node)
    assert site.is_durable("key")


def test_hanging_commit_delays_no_read_and_later_saves_share_a_commit(site):
    reader, first, *others = (site.connect() for _ in range(6))
    site.stall_disk()
    first.send(save("first"))
    site.began.get(timeout=60)
    for number, client in enumerate(others):
        client.send(save(f"later-{number}"))
        until(lambda number=number: reader(find(f"later-{number}")))
    assert [client.receive()[0] for client in (first, *others)] == [Status.WORKING] * 5
    site.resume_disk()
    assert all(client.response() for client in (first, *others))
    assert all(site.is_durable(f"later-{number}") for number in range(4))
    assert len({id(site.commit_of(f"later-{number}")) for number in range(4)}) == 1


def test_commit_behind_a_borrower_has_the_writes_that_were_made_while_it_waited(site):
    client, disk = site.connect(), site.disk

    def stall_borrower():
        site.resume_disk()
        client(save("warm-up"))
        site.stall_disk()
        client.send(save("first"))
        site.began.get(timeout=60)
        if disk._lent is not None:
            return True
        site.resume_disk()
        return not client.response()

    async def write_and_wait():
        disk.save(())
        await eventually(disk._write_lock.locked)
        site.node.map("other").put("meanwhile", 1)
        count = disk.request_commit()
        site.resume_disk()
        await disk.wait_until_saved(count)
        return site.commit_of("meanwhile")

    until(stall_borrower)
    assert run_in_node_thread(site.node, write_and_wait)


def test_save_fails_on_a_hanging_disk(site, monkeypatch):
    monkeypatch.setattr(commit_queue, "DISK_TIMEOUT_SECONDS", 0.1)
    client = site.connect()
    site.stall_disk()
    with pytest.raises(CallTimeout, match="has not synced"):
        client(save("key"))


def test_save_in_a_thread_fails_on_a_hanging_disk(site, monkeypatch):
    monkeypatch.setattr(write_acks, "DISK_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(runtime_of(site.node).options, "is_host_agent", True)
    site.stall_disk()
    with pytest.raises(CallTimeout, match="has not synced"):
        OPERATIONS["sessions.save"](*save("key")[1])


def test_save_waits_for_a_healthy_disk_after_a_pause_of_the_agent(site, monkeypatch):
    client, queue = site.connect(), site.server._commits
    hold = queue.hold

    def hold_and_pause(send, response):
        """Move the clock as a pause would, and record the commit that precedes the response."""
        hold(lambda final: (commits.append(site.commit_of("key")), send(final)), response)
        monkeypatch.setattr(commit_queue, "monotonic", lambda: monotonic() + 1000)
        site.server.acceptor._check_at = 0

    commits = []
    monkeypatch.setattr(queue, "hold", hold_and_pause)
    assert client(save("key"))
    (commit,) = commits
    assert commit
    assert commit.is_synced


def test_busy_node_delays_no_sign_of_life(site, monkeypatch):
    client = site.connect()
    monkeypatch.setattr(caller_commits, "LOCK_TIMEOUT_SECONDS", 0.01)
    with runtime_of(site.node).lock.held():
        client.send(save("key"))
        assert client.receive()[0] == Status.WORKING
    assert client.response()


def test_worker_that_does_not_read_delays_no_other_worker(site):
    frozen, other = site.connect(), site.connect()
    other(cache(("put", "large", value := bytes(200_000), None)))
    frozen.send(cache(*[("get", "large")] * 20, wait="nothing"))
    frozen.sock.recv(1, socket.MSG_PEEK)
    assert other(save("key"))
    assert frozen.response() == [value] * 20
    assert frozen(find("key")) == "data"


def test_failed_commit_reaches_the_worker_and_stops_the_node(site, monkeypatch):
    client, has_failed = site.connect(), Event()

    def fail_once():
        if not has_failed.is_set():
            has_failed.set()
            raise sqlite3.OperationalError("disk I/O error")

    monkeypatch.setattr(site.disk, "_check_files", fail_once)
    with pytest.raises(DiskError, match="disk I/O error"):
        client(save("key"))
    until(lambda: site.node.phase == "left")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has shared memory")
def test_session_whose_commit_has_failed_leaves_shared_memory_before_the_error(site, monkeypatch):
    def commit(records, **options):
        if "unsaved" in repr(records):
            raise DiskError("the state cannot be saved", why="disk I/O error")
        site._commit(records, **options)

    client, memory = site.connect(), MemoryWriter()
    monkeypatch.setattr(Mirror, "current", Mirror(site.node, memory))
    client(save("saved"))
    assert memory._records
    site.disk._commit = commit
    with pytest.raises(DiskError):
        client(save("unsaved"))
    assert not memory._records


def test_member_that_joins_gets_earlier_writes_and_is_waited_for(site):
    client = site.connect()
    client(save("before"))
    with closing(BlockingNode(config("other", site.node))) as other:
        other.start()
        until(lambda: "before" in other.map("sessions") and len(site.node.members()) == 2)
        client(save("after"))
        assert "after" in other.map("sessions")


@pytest.mark.slow
def test_kill_during_concurrent_saves_loses_no_acknowledged_session(host):
    worker = host.start_worker(data_dir="data")
    worker("log_in()")
    agent = host.agent
    worker("""
        from threading import Thread
        keys, is_done = [], False
        def save():
            while not is_done:
                cache().set("page", len(keys))
                keys.append(log_in())
        threads = [Thread(target=save) for _ in range(8)]
        [thread.start() for thread in threads]
    """)
    until(lambda: worker("len(keys)") > 100)
    kill(agent)
    worker("is_done = True\n[thread.join() for thread in threads]")
    assert worker("[key for key in keys if user(key) != 'ann']") == []
