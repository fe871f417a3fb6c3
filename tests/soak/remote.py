"""Makes the node of a worker process look like a local node, for the deployment suite's checks.

A synchronous call blocks the event loop until the worker has responded. As in the simulator, no
other client can therefore act between a call and the record of that call.
"""

import inspect
from contextlib import suppress
from itertools import count
from multiprocessing.connection import Connection

import trio

from coterie.crdt import LWWMap
from coterie.node import ShardedMap
from tests.deployments.timeline import ViolationError
from tests.soak.worker import STARTED

RESPONSE_TIMEOUT_SECONDS = 30.0
"""How long a worker may take to respond to a synchronous call."""

VALUE_TYPES = {"map": LWWMap, "sharded": ShardedMap}
"""The methods of a node that open a live value, and the type of that value."""


class Channel:
    """The soak's end of the pipe to a worker."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._ids = count(STARTED + 1)
        self._results: dict[int, object] = {}
        self._arrived = trio.Event()

    async def run(self) -> None:
        """Receive results until the worker has exited."""
        with suppress(EOFError, OSError):
            while True:
                await trio.lowlevel.wait_readable(self._pipe)
                while self._pipe.poll():
                    self._receive()

    def _receive(self) -> None:
        call_id, self._results[call_id] = self._pipe.recv()
        self._arrived.set()
        self._arrived = trio.Event()

    def _block_for(self, call_id: int) -> None:
        while call_id not in self._results:
            if not self._pipe.poll(RESPONSE_TIMEOUT_SECONDS):
                raise ViolationError(f"a worker did not respond in {RESPONSE_TIMEOUT_SECONDS:g} s")
            self._receive()

    def _take(self, call_id: int):
        result = self._results.pop(call_id)
        if isinstance(result, Exception):
            raise result
        return result

    async def result(self, call_id: int):
        """Wait for the message `call_id`, and return its content."""
        while call_id not in self._results:
            await self._arrived.wait()
        # If the worker was killed just after it responded, the caller must not call it again.
        await trio.lowlevel.checkpoint_if_cancelled()
        return self._take(call_id)

    def call(self, steps):
        """Make a synchronous call."""
        self._pipe.send((call_id := next(self._ids), steps))
        self._block_for(call_id)
        return self._take(call_id)

    async def call_async(self, steps):
        """Make an asynchronous call. After a cancellation, the worker has ended the call too."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._pipe.send((call_id := next(self._ids), steps))
        try:
            return await self.result(call_id)
        except trio.Cancelled:
            # The worker may have been killed.
            with suppress(EOFError, OSError):
                self._pipe.send((call_id, None))
                self._block_for(call_id)
            raise


class Remote:
    """A proxy for an object of the class `kind`, which `steps` reach from the worker's node."""

    def __init__(self, channel: Channel, kind: type, steps: tuple = ()) -> None:
        self._channel, self._kind, self._steps = channel, kind, steps

    def __getattr__(self, name: str):
        attribute = getattr(self._kind, name, None)
        if not inspect.isfunction(attribute):
            return self._channel.call((*self._steps, (name, None)))

        def method(*arguments, **keywords):
            steps = (*self._steps, (name, (arguments, keywords)))
            if not self._steps and name in VALUE_TYPES:
                return Remote(self._channel, VALUE_TYPES[name], steps)
            if inspect.iscoroutinefunction(attribute):
                return self._channel.call_async(steps)
            return self._channel.call(steps)

        return method
