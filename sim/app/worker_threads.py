"""Makes the run and the threads of `trio.to_thread` take turns.

The virtual clock would otherwise race a thread, and hashing a password could exceed any timeout.
The job cannot run inline either, because it could then not wait for `trio.from_thread.run`.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from time import process_time
from typing import Any

from coterie.node.concurrency.private_apis import worker_thread_module
from coterie.sim.app.stand_ins import replaced
from coterie.sim.app.world import World, thread_state, worker_job

MAX_BLOCKED_SECONDS = 5.0
"""The real time after which the run continues beside an idle job, which may wait for a task."""

MIN_BUSY_CPU_SHARE = 0.03


class Job:
    """A job of a worker thread, and the queue for the replies to its `trio.from_thread` calls."""

    def __init__(self, world: World) -> None:
        self.turn_ended = threading.Event()
        self._world = world
        self._replies = SimpleQueue[object]()

    def wait_for_turn(self) -> None:
        """Block the run until the job ends or calls trio."""
        used = process_time()
        while not self.turn_ended.wait(MAX_BLOCKED_SECONDS):
            if process_time() - used < MAX_BLOCKED_SECONDS * MIN_BUSY_CPU_SHARE:
                self._world.real_functions.append("trio.to_thread")
                return
            used = process_time()

    def get(self) -> object:
        """Let the run continue, and return its reply."""
        self.turn_ended.set()
        return self._replies.get()

    def put_nowait(self, reply: object) -> None:
        """Let the job continue with `reply`."""
        self.turn_ended.clear()
        self._replies.put(reply)
        self.wait_for_turn()


@contextmanager
def threads_in_turns(world: World, check_caller: Callable[[], None]) -> Iterator[None]:
    """Run the jobs that `world` starts one at a time. `check_caller` may reject a job."""
    module = worker_thread_module()
    if module is None:
        world.real_functions.append("trio.to_thread")
        yield
        return
    start_thread = module.start_thread_soon
    send_message = module._send_message_to_trio
    jobs: dict[int, Job] = {}

    def start(function: Callable[[], object], deliver: Callable[[Any], None], *args: Any) -> None:
        if thread_state.world is not world or "trio.to_thread" in world.real_functions:
            start_thread(function, deliver, *args)
            return
        check_caller()
        job = Job(world)

        def work() -> object:
            jobs[threading.get_ident()] = job
            with worker_job(world):
                return function()

        def finish(result: object) -> None:
            del jobs[threading.get_ident()]
            deliver(result)
            job.turn_ended.set()

        start_thread(work, finish, *args)
        job.wait_for_turn()

    def send(token: object, message: object) -> object:
        if job := jobs.get(threading.get_ident()):
            # The message is frozen.
            object.__setattr__(message, "queue", job)
        return send_message(token, message)

    with (
        replaced(module, "start_thread_soon", start),
        replaced(module, "_send_message_to_trio", send),
    ):
        yield
