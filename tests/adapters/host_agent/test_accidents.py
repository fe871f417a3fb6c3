"""Killed and frozen agents, deleted files, a failing disk, forks and cancellation."""

import psutil
import pytest

from coterie.adapters.host_agent import files
from tests.adapters.host_agent.hosts import WorkerError, freeze, has_exited
from tests.node.workers import remove_runtime_directories
from tests.waiting import until

SHORTEN_TIMEOUT = """
from coterie.adapters.host_agent import client, connections
connections.RESPONSE_TIMEOUT_TICKS = 2
client._after_fork()
"""


def test_next_call_restarts_a_killed_agent_with_its_sessions(host):
    worker = host.start_worker(data_dir="data")
    for in_cache in (False, True):
        worker("cache().clear()")
        agent = host.agent
        key = worker(f"key = log_in({in_cache=})\nos.kill({agent.pid}, 9)\nkey")
        until(lambda agent=agent: has_exited(agent))
        assert worker(f"cache().add({key!r}, 1)")
        assert worker(f"user({key!r}, {in_cache=})") == "ann"
    assert "host_agent.restarted" in worker("events()")


@pytest.mark.parametrize("method", ["incr", pytest.param("add", marks=pytest.mark.long)])
def test_write_that_may_have_been_applied_is_not_retried(host, method):
    worker = host.start_worker()
    worker("cache().set('n', 1)")
    freeze(host.agent)
    with pytest.raises(WorkerError, match="may have been applied"):
        worker(f"""
            from coterie.adapters.host_agent.protocol import Channel
            receive = Channel.receive
            Channel.receive = lambda self: os.kill({host.agent.pid}, 9) or receive(self)
            cache().{method}('n', 1)
        """)
    assert not host.agents()


def test_frozen_agent_causes_an_error_in_each_caller(host):
    worker = host.start_worker()
    worker("storage = limits('async+coterie')\ncache().set('n', 1)")
    worker(SHORTEN_TIMEOUT + "cache().get('n')")
    freeze(host.agent)
    for _ in range(2):
        with pytest.raises(WorkerError, match=r"CallTimeout.*not responding"):
            worker("cache().incr('n')")
    errors = worker("""
        import asyncio
        async def hit_concurrently():
            hits = (storage.incr(*LIMIT) for _ in range(400))
            return await asyncio.wait_for(asyncio.gather(*hits, return_exceptions=True), 20)
        [type(error).__name__ for error in asyncio.run(hit_concurrently())]
    """)
    assert {*errors} == {"CallTimeout"}
    host.agent.resume()
    assert worker(SHORTEN_TIMEOUT.replace("2", "10") + "cache().get('n')") == 1


def test_deleted_files_are_recreated_by_the_same_agent(host):
    key, agent = host.start_worker()("log_in()"), host.agent
    second, third = host.start_worker(), host.start_worker()
    for path in files.paths_of(host.application, files.SOCKET):
        path.unlink()
    assert second(f"user({key!r})") == "ann"
    remove_runtime_directories(host.application)
    assert third(f"user({key!r})") == "ann"
    until(lambda: host.agents() == [agent])
    until(lambda: len(third("alive()")) == 2)


def test_failing_disk_is_reported_and_loses_no_saved_session(host):
    worker = host.start_worker(data_dir="data")
    key = worker("log_in()")
    host.agent.rlimit(psutil.RLIMIT_FSIZE, (0, 0))
    with pytest.raises(WorkerError, match=r"(?i)disk"):
        worker("log_in()")
    assert worker(f"user({key!r}), user(log_in())") == ["ann", "ann"]


def test_disk_failure_between_calls_reaches_the_log(host):
    worker = host.start_worker(data_dir="data")
    key, agent = worker("log_in()"), host.agent
    agent.rlimit(psutil.RLIMIT_FSIZE, (0, 0))
    worker("cache().set('n', 1)")
    until(lambda: has_exited(agent))
    assert worker(f"user({key!r})") == "ann"
    assert "disk" in worker("str([each.getMessage() for each in records.buffer])")


def test_forks_and_cancelled_tasks_receive_only_their_own_responses(host):
    worker = host.start_worker()
    assert (
        worker("""
        import ctypes
        def daemonize():
            return os.fork() or os.closerange(0, 1024)
        def count():
            for _ in range(50):
                cache().incr('n')
                assert cache().get_or_set(f'{os.getpid()}', os.getpid()) == os.getpid()
        cache().set('n', 0)
        for fork in (os.fork, ctypes.PyDLL(None).fork, daemonize):
            if not fork():
                try:
                    count()
                finally:
                    os._exit(0)
        count(), os.wait(), os.wait(), os.wait()
        cache().get('n')
    """)
        == 200
    )
    assert worker("""
        import asyncio
        storage = limits('async+coterie')
        async def hit_after_cancellation(steps):
            task = asyncio.create_task(storage.get('LIMITER/bob/1/1/year'))
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            return await storage.incr(*LIMIT)
        async def hit_concurrently():
            return await asyncio.gather(*(hit_after_cancellation(n % 9) for n in range(20)))
        sorted(total for _ in range(5) for total in asyncio.run(hit_concurrently()))
    """) == [*range(1, 101)]


@pytest.mark.long
def test_agent_restarts_with_the_current_contents_of_its_secret_file(host):
    file = host.directory / "secret"
    file.write_text("old " * 8)
    old = host.start_worker(secret_file="secret")
    file.write_text("new " * 8)
    old("log_in()")
    new = host.start_worker(secret_file="secret")
    until(lambda: len(new("alive()")) == 2)


@pytest.mark.long
def test_clear_that_makes_progress_does_not_time_out(host):
    (host.directory / "sitecustomize.py").write_text(
        "import sys\n"
        "if 'coterie-host-agent' in sys.orig_argv:\n"
        "    import time\n"
        "    from coterie.adapters.host_agent import server\n"
        "    from coterie.node.caches.replicated_cache import ReplicatedCache\n"
        "    server.MAX_CALL_SECONDS, server.BUSY_CPU_SECONDS = 2, 0.01\n"
        "    def clear(self, clear=ReplicatedCache.clear):\n"
        "        deadline = time.monotonic() + 6\n"
        "        while time.monotonic() < deadline: clear(self)\n"
        "    ReplicatedCache.clear = clear\n"
    )
    host.environment["PYTHONPATH"] += f":{host.directory}"
    worker = host.start_worker()
    worker("cache().set('n', 1)")
    assert worker(SHORTEN_TIMEOUT + "cache().clear(), cache().get('n')") == [None, None]
