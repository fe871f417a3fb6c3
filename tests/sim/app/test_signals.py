"""An exception from a signal handler ends a run."""

import asyncio
import signal
from contextlib import suppress

import pytest
import trio

from coterie.sim.app import SimulatedCluster, run, signals
from coterie.sim.app.runner import current_run


@pytest.fixture(params=[KeyboardInterrupt, TimeoutError])
def error(request):
    def on_signal(*_):
        raise request.param

    previous = signal.signal(signal.SIGUSR1, on_signal)
    yield request.param
    assert signal.signal(signal.SIGUSR1, previous) is on_signal


def send_signal():
    signal.raise_signal(signal.SIGUSR1)


@pytest.mark.parametrize("library", [trio, asyncio])
@pytest.mark.parametrize("is_in_instrument", [False, True])
def test_swallowed_exception_ends_the_run(error, library, is_in_instrument):
    survived = []

    async def main():
        async with SimulatedCluster(1):
            if is_in_instrument:
                current_run().after_step.append(send_signal)
            else:
                with suppress(error):
                    send_signal()
            await library.sleep(1)
            survived.append(True)

    with pytest.raises(error):
        run(main, backend=library.__name__)
    assert not survived


def test_exception_is_repeated_in_code_that_does_not_yield(error, monkeypatch):
    def program(node):
        with suppress(error):
            send_signal()
        while True:
            pass

    async def main():
        async with SimulatedCluster(1, program=program):
            await trio.sleep(1)

    monkeypatch.setattr(signals, "MAX_UNWIND_SECONDS", 0.5)
    with pytest.raises(error):
        run(main, backend="blocking")


class ShutdownError(Exception):
    pass


def shut_down(*_):
    raise ShutdownError


@pytest.mark.parametrize("backend", ["trio", "asyncio", "blocking"])
def test_program_catches_the_exception_of_its_own_handler(backend):
    caught = []

    def program(node):
        signal.signal(signal.SIGUSR1, shut_down)
        try:
            send_signal()
        except ShutdownError:
            caught.append(node.name)

    async def async_program(node):
        program(node)

    async def main():
        async with SimulatedCluster(2, program=program if backend == "blocking" else async_program):
            await (asyncio if backend == "asyncio" else trio).sleep(1)

    previous = signal.getsignal(signal.SIGUSR1)
    try:
        # The second run finds the handler installed.
        for _ in range(2):
            run(main, backend=backend)
    finally:
        assert signal.signal(signal.SIGUSR1, previous) is shut_down
    assert sorted(caught) == ["n0", "n0", "n1", "n1"]


def test_restored_outer_handler_ends_the_run(error):
    outer = signal.getsignal(signal.SIGUSR1)

    async def main():
        assert signal.signal(signal.SIGUSR1, shut_down) is outer
        with suppress(ShutdownError):
            send_signal()
        signal.signal(signal.SIGUSR1, outer)
        with suppress(error):
            send_signal()

    with pytest.raises(error):
        run(main)
