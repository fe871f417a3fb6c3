"""Blocking calls to a channel layer and to a Socket.IO manager, for a worker of `shop`."""

import asyncio
from threading import Thread

from coterie.adapters.channels import CoterieChannelLayer

layer = CoterieChannelLayer(capacity=100_000, channel_capacity={"small.*": 1})
loop = asyncio.new_event_loop()
Thread(target=loop.run_forever, daemon=True).start()


def run(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result(60)


def join(group="room"):
    global channel
    run(layer.group_add(group, channel := run(layer.new_channel())))
    return channel


def say(*values, group="room"):
    for value in values:
        run(layer.group_send(group, {"value": value}))


def hear(count=1, name=None):
    return [run(layer.receive(name or channel))["value"] for _ in range(count)]


def hear_until(last):
    values = hear()
    while values[-1] != last:
        values += hear()
    return values


def start_counting():
    """Say 0, 1, 2 and so on. Return a function that ends with "end", and returns the count."""
    is_counting = True

    async def count():
        number = 0
        while is_counting:
            await layer.group_send("room", {"value": number})
            number += 1
            await asyncio.sleep(0.001)
        await layer.group_send("room", {"value": "end"})
        return number

    def stop():
        nonlocal is_counting
        is_counting = False
        return future.result(60)

    future = asyncio.run_coroutine_threadsafe(count(), loop)
    return stop
