"""Caches of real nodes: what is kept, for whom, and until when."""

import asyncio
import gc
import os
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, Event, Thread

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.gossip.coordination.invalidations import KEYS_MAX, LIFE_MAX
from coterie.node import ForkedError, NodeClosed
from coterie.node.coordination.cache import name_of
from coterie.sim.app import SimulatedCluster, run
from tests.node.test_node import config, until
from tests.node.waiting import until as wait_until


@pytest.fixture
def node():
    with BlockingNode(config("a")) as started:
        yield started


@pytest.fixture
def clock(node, monkeypatch):
    """The node's clock, as a list with one number."""
    now = [1000.0]
    monkeypatch.setattr(node._runtime.system, "uptime", lambda: now[0])
    return now


async def test_an_invalidation_reaches_the_caches_of_all_members():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until(lambda: a.converged() and b.converged())
        mine, theirs = a.cache("users"), b.cache("users")
        ann = object()
        for cache in (mine, theirs):
            cache["ann"], cache[1, "x"], cache["bob"] = ann, None, "Bob"
            assert cache["ann"] is ann
            assert (1, "x") in cache
        mine.invalidate("ann")
        assert "ann" not in mine
        await until(lambda: "ann" not in theirs)
        del theirs[(True, "x")]  # equal to (1, "x")
        assert (1, "x") not in theirs
        await until(lambda: (1, "x") not in mine)
        assert mine["bob"] == theirs["bob"] == "Bob"
        assert "bob" not in b.cache("pages")
        mine.clear()
        await until(lambda: "bob" not in theirs)
        with pytest.raises(KeyError):
            theirs["bob"]
        assert theirs.get("bob", 7) == 7


def test_a_value_that_was_looked_for_before_an_invalidation_is_not_kept(node):
    cache = node.cache("users")
    assert cache.get("ann") is None
    assert cache.get("bob") is None
    cache.invalidate("ann")
    assert not cache.put("ann", "old")
    assert "ann" not in cache
    assert cache.put("ann", "new")
    assert cache.put("bob", "Bob")
    assert "carl" not in cache
    cache.clear()
    assert not cache.put("carl", "old")


def test_threads_do_not_take_the_misses_of_others_for_their_own(node):
    cache, missed, kept = node.cache("users"), Event(), Event()
    results = []

    def slow():
        cache.get("ann")
        missed.set()
        kept.wait()
        results.append(cache.put("ann", "old"))

    thread = Thread(target=slow)
    thread.start()
    missed.wait()
    cache.invalidate("ann")
    assert cache.get("ann") is None
    assert cache.put("ann", "new")
    kept.set()
    thread.join()
    assert results == [False]


def test_values_end_with_their_time_and_the_size(node, clock):
    cache = node.cache("users", size=3, ttl=60)
    for name in "abc":
        cache[name] = name
    assert cache["a"] == "a"
    cache.put("d", "d", ttl=5)
    assert [name for name in "abcd" if name in cache] == ["a", "c", "d"]
    clock[0] += 5
    assert [name for name in "abcd" if name in cache] == ["a", "c"]
    clock[0] += 55
    assert not [name for name in "abcd" if name in cache]
    assert cache.get("e") is None
    clock[0] += 59
    cache["e"] = "was computed for a minute"
    assert "e" in cache
    clock[0] += 1
    assert "e" not in cache
    assert node.cache("users", size=1).put("a", 1)
    assert not [name for name in "bcde" if name in cache]


def test_wrong_keys_and_times_are_refused(node):
    cache = node.cache("users")
    for wrong in (object(), (1, object()), {1}):
        with pytest.raises(TypeError, match=r"cannot be part of a key|unhashable"):
            cache.get(wrong)
    for wrong in (0, -1, LIFE_MAX + 1, float("nan")):
        with pytest.raises(ValueError, match="more than 0 s and at most 3600 s"):
            cache.put("a", 1, ttl=wrong)
    with pytest.raises(TypeError, match="number of seconds"):
        cache.memoize(ttl="60")
    with pytest.raises(ValueError, match="from 1"):
        node.cache("users", size=0)
    with pytest.raises(TypeError, match="a text"):
        node.cache(7)


def test_equal_keys_have_equal_names_and_others_have_not():
    assert len({name_of(key) for key in (1, 1.0, True)}) == 1
    assert name_of((1, ("a", True))) == name_of((1.0, ("a", 1)))
    different = [1, "1", b"1", (1,), ((1,),), [1], {1: 1}, {"1": 1}, None, "None", 0.5, 2**80]
    assert len({name_of(key) for key in different}) == len(different)
    assert name_of({"a": 1, "b": 2}) == name_of({"b": 2, "a": 1})


def test_many_invalidations_become_one_of_all_keys(node):
    cache = node.cache("users")
    cache["kept"] = 1
    for number in range(KEYS_MAX):
        cache.invalidate(number)
    assert "kept" in cache
    cache.invalidate("one more")
    assert "kept" not in cache
    with node._door.held():
        assert len(cache._attached()._map) == 1


def test_nothing_is_cached_while_the_node_does_not_run():
    node = BlockingNode(config("a"))
    cache, calls = node.cache("users"), []

    @cache.memoize()
    def load(name):
        calls.append(name)
        return name.title()

    assert [load("ann"), load("ann")] == ["Ann", "Ann"]
    with pytest.raises(NodeClosed):
        cache.get("ann")
    for _ in range(2):  # started twice
        with node:
            calls.clear()
            assert [load("ann"), load("ann")] == ["Ann", "Ann"]
            assert calls == ["ann"]
            cache["ann"] = 1
        with pytest.raises(NodeClosed):
            cache.get("ann")
        assert load("ann") == "Ann"
        assert calls == ["ann", "ann"]


def test_a_forked_process_does_not_use_what_its_parent_had(node):
    cache = node.cache("users")
    cache["ann"] = 1
    child = os.fork()
    if child == 0:
        try:
            cache.get("ann")
        except ForkedError:
            os._exit(7)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert cache["ann"] == 1


# Functions.


def test_results_are_kept_however_the_arguments_are_given(node):
    cache, calls = node.cache("prices"), Counter()

    @cache.memoize(ttl=60)
    def price(number, currency="EUR", *, options=None):
        """The price."""
        calls[number] += 1
        return [number, currency, options]

    assert price.__doc__ == "The price."
    assert price(1) is price(1)
    assert price(1, "EUR") == price(number=1) == [1, "EUR", None]
    assert price(2, options={"sale": [1, 2]}) is price(2, options={"sale": [1, 2]})
    assert price(2, options={"sale": [2, 1]}) == [2, "EUR", {"sale": [2, 1]}]
    calls.clear()
    price.invalidate(1, currency="EUR")
    assert price(1) is price(1)
    price(1, "EUR")
    price(2, options={"sale": [1, 2]})
    assert calls == {1: 2}
    assert price.__wrapped__(2) == [2, "EUR", None]


def test_functions_of_one_cache_have_their_own_results(node):
    cache = node.cache("all")
    first, second = cache.memoize(lambda: 1), cache.memoize(lambda: 2)
    assert [first(), second(), first(), second()] == [1, 2, 1, 2]


def test_methods_need_a_key_for_their_objects(node):
    cache = node.cache("shops")

    class Shop:
        def __init__(self, number):
            self.number = number
            self.calls = 0

        @cache.memoize(key=lambda self, item: (self.number, item))
        def price(self, item):
            self.calls += 1
            return self.number * item

        @cache.memoize
        def stock(self):
            """Has no key."""

    one, same, two = Shop(1), Shop(1), Shop(2)
    assert [one.price(5), same.price(5), two.price(5)] == [5, 5, 10]
    assert [one.calls, same.calls, two.calls] == [1, 0, 1]
    Shop.price.invalidate(same, 5)
    assert [one.price(5), one.calls] == [5, 2]
    with pytest.raises(TypeError, match=r"Shop\.stock .* a Shop cannot be part of .* try: memoize"):
        one.stock()


def test_generators_are_refused(node):
    with pytest.raises(TypeError, match="only once"):

        @node.cache("all").memoize
        def numbers():
            yield 1


def test_an_exception_goes_to_all_that_wait_and_is_not_kept(node, monkeypatch):
    cache, go_on, calls, errors = node.cache("all"), Event(), [], []
    arrived, take_off = Barrier(6), cache.take_off

    def counted(*args):
        found = take_off(*args)
        Thread(target=arrived.wait).start()
        return found

    monkeypatch.setattr(cache, "take_off", counted)

    @cache.memoize()
    def load():
        calls.append(1)
        go_on.wait()
        raise OSError("no answer")

    def call():
        with pytest.raises(OSError, match="no answer") as raised:
            load()
        errors.append(raised.value)

    threads = [Thread(target=call) for _ in range(5)]
    for thread in threads:
        thread.start()
    arrived.wait()
    go_on.set()
    for thread in threads:
        thread.join()
    assert len(errors) == 5
    assert calls == [1]
    monkeypatch.undo()
    call()
    assert calls == [1, 1]


def test_threads_that_need_one_result_compute_it_once(node):
    together, calls = Barrier(8), []

    @node.cache("all").memoize()
    def load(key):
        calls.append(key)
        return object()

    def call():
        together.wait()
        return load("a")

    for _ in range(20):
        load.invalidate("a")
        calls.clear()
        with ThreadPoolExecutor(8) as pool:
            futures = [pool.submit(call) for _ in range(8)]
            assert len({id(future.result()) for future in futures}) == 1
        assert calls == ["a"]


def test_a_result_that_was_begun_before_an_invalidation_is_given_but_not_kept(node):
    begun, go_on, source, results = Event(), Event(), ["old"], []

    @node.cache("all").memoize()
    def load():
        found = source[0]
        if found == "old":
            begun.set()
            go_on.wait()
        return found

    thread = Thread(target=lambda: results.append(load()))
    thread.start()
    begun.wait()
    source[0] = "new"
    load.invalidate()
    assert load() == "new"  # and does not wait for the old one
    go_on.set()
    thread.join()
    assert results == ["old"]
    assert load() == "new"


def test_a_function_may_call_itself_also_with_the_same_arguments(node):
    depth = []

    @node.cache("all").memoize()
    def fibonacci(number):
        return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)

    @node.cache("all").memoize()
    def twice():
        depth.append(1)
        return 1 if len(depth) > 1 else twice() + 1

    assert fibonacci(30) == 832040
    assert twice() == 2


def test_a_function_in_a_batch_does_not_wait_for_another_thread(node):
    begun, results = Event(), []

    @node.cache("all").memoize()
    def load():
        if not begun.is_set():
            begun.set()
            return node.counter("read").value  # waits until the batch is over
        return 7

    with node.batch():
        thread = Thread(target=lambda: results.append(load.__wrapped__()))
        thread.start()
        begun.wait()
        assert load() == 7
    thread.join()
    assert results == [0]


def test_results_are_not_kept_alive_by_the_contexts_in_which_they_were_computed(node):
    class Result:
        pass

    @node.cache("all").memoize()
    def load():
        return Result()

    result = weakref.ref(load())
    assert result() is not None
    load.invalidate()
    gc.collect()
    assert result() is None


@pytest.mark.parametrize("kind", ["trio", "asyncio"])
def test_tasks_that_need_one_result_compute_it_once(kind):
    calls = []

    def prepare(node, begun, go_on):
        @node.cache("all").memoize(ttl=60)
        async def load(key):
            calls.append(key)
            begun.set()
            await go_on.wait()
            return object()

        return load

    async def with_trio():
        async with Node(config("a")) as a:
            begun, go_on, results = trio.Event(), trio.Event(), []
            load = prepare(a, begun, go_on)

            async def call():
                results.append(await load("a"))

            async with trio.open_nursery() as nursery:
                with trio.CancelScope() as scope:  # the first one is cancelled: another goes on
                    async with trio.open_nursery() as first:
                        first.start_soon(call)
                        await begun.wait()
                        for _ in range(5):
                            nursery.start_soon(call)
                        await trio.testing.wait_all_tasks_blocked()
                        scope.cancel()
                go_on.set()
            return results

    async def with_asyncio():
        async with AsyncioNode(config("a")) as a:
            begun, go_on = asyncio.Event(), asyncio.Event()
            load = prepare(a, begun, go_on)
            assert asyncio.iscoroutinefunction(load)
            first = asyncio.create_task(load("a"))
            await begun.wait()
            others = [asyncio.create_task(load("a")) for _ in range(5)]
            await asyncio.sleep(0)
            first.cancel()
            with pytest.raises(asyncio.CancelledError):
                await first
            go_on.set()
            return await asyncio.gather(*others)

    results = trio.run(with_trio) if kind == "trio" else asyncio.run(with_asyncio())
    assert len(results) == 5
    assert len(set(map(id, results))) == 1
    assert calls == ["a", "a"]


def test_a_hit_does_not_wait_for_the_node(node):
    cache, results = node.cache("all"), []
    length = cache.memoize(len)
    cache["a"] = 1
    assert length("four") == 4
    with node.batch():  # all calls that need the node wait until it ends
        thread = Thread(target=lambda: results.append((cache["a"], "a" in cache, length("four"))))
        thread.start()
        thread.join(10)
        assert results == [(1, True, 4)]


def test_values_end_in_virtual_time():
    async def main():
        async with SimulatedCluster(nodes=1) as cluster:
            cache = cluster["n0"].cache("all", ttl=600)
            cache["a"] = 1
            await trio.sleep(599)
            assert "a" in cache
            await trio.sleep(1)
            assert "a" not in cache

    run(main, seed=1)


def test_values_that_are_too_old_are_dropped_although_nobody_asks(node, clock, monkeypatch):
    given_back = []
    monkeypatch.setattr(node._runtime.system, "trim_memory", lambda: given_back.append(1))

    class Page:
        pass

    pages, kept = node.cache("pages"), Page()
    seen = [weakref.ref(kept)]
    pages["kept"] = kept
    for number in range(20):
        page = Page()
        seen.append(weakref.ref(page))
        pages.put(number, page, ttl=number + 1)
    pages.put(0, page, ttl=1)  # another one in its place
    del page
    clock[0] += 30
    wait_until(lambda: [ref() for ref in seen] == [kept] + [None] * 20)
    wait_until(lambda: given_back)
    assert pages["kept"] is kept
    assert pages.values._ending.keys() == {int(clock[0] - 30 + LIFE_MAX)}
