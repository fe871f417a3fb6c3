"""A failed task fails a simulated run only if its exception reaches the default handler."""

import asyncio
import gc

import pytest

from coterie.sim.app import run


async def fail():
    raise ConnectionError("down")


def simulate(main):
    return run(main, seed=1, backend="asyncio").value


def record_errors():
    seen = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: seen.append((context["message"], str(context["exception"])))
    )
    return seen


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.Task, asyncio.gather])
def test_handler_sees_the_same_as_under_asyncio(start):
    async def main():
        seen = record_errors()
        start(fail())
        awaited_later = start(fail())
        for _ in range(5):
            await asyncio.sleep(0)
        gc.collect()
        with pytest.raises(ConnectionError):
            await awaited_later
        return [*seen]

    assert simulate(main) == asyncio.run(main()) != []


def test_retained_task_reaches_a_later_handler_once_when_the_run_ends():
    tasks = []

    async def main():
        tasks.append(asyncio.create_task(fail()))
        await asyncio.sleep(1)
        return record_errors()

    seen = simulate(main)
    assert seen == [("Task exception was never retrieved", "down")]
    tasks.clear()
    gc.collect()
    assert len(seen) == 1


def test_task_that_was_dropped_before_the_handler_was_set_fails_the_run():
    async def main():
        asyncio.create_task(fail())  # noqa: RUF006
        await asyncio.sleep(1)
        record_errors()

    with pytest.raises(ConnectionError):
        simulate(main)


@pytest.mark.parametrize("is_retained", [False, True])
@pytest.mark.parametrize(
    ("handler", "error"),
    [
        (lambda loop, context: loop.default_exception_handler(context), ConnectionError),
        (lambda loop, context: context["missing"], KeyError),
    ],
)
def test_handler_that_delegates_or_raises_fails_the_run(handler, error, is_retained):
    tasks = []

    async def main():
        asyncio.get_running_loop().set_exception_handler(handler)
        tasks.append(asyncio.create_task(fail()))
        if not is_retained:
            tasks.clear()
        await asyncio.sleep(1)

    with pytest.raises(error):
        simulate(main)
