"""These tests fail when Python or trio changes a private API that `private_apis.py` relies on."""

import threading
from concurrent.futures import ThreadPoolExecutor
from weakref import WeakSet, WeakValueDictionary

import pytest
import trio

from coterie.node.concurrency import private_apis
from tests.node.threaded_nodes import in_child


def test_is_owned_is_true_only_in_the_thread_that_holds_the_lock():
    lock = threading.RLock()
    assert not private_apis.is_owned(lock)
    with lock, ThreadPoolExecutor(1) as pool:
        assert private_apis.is_owned(lock) is True
        assert not pool.submit(private_apis.is_owned, lock).result()
    assert not private_apis.is_owned(lock)


@pytest.mark.parametrize("collection_type", [WeakSet, WeakValueDictionary])
def test_weak_collection_callback_is_protected_from_ctrl_c(collection_type):
    """Check the protection from test code that the callback runs when it removes the entry."""
    protected = []

    class Item:
        def __hash__(self):
            protected.append(trio.lowlevel.currently_ki_protected())
            return 0

        def __eq__(self, other):
            return self is other

    class RecordingSet(set):
        """Stands in for the storage of a `WeakSet`, because a weak reference caches its hash."""

        def discard(self, element):
            protected.append(trio.lowlevel.currently_ki_protected())
            super().discard(element)

    async def main():
        collection, item = collection_type(), Item()
        if collection_type is WeakSet:
            collection.data = RecordingSet()
            collection.add(item)
        else:
            collection[Item()] = item
        assert not trio.lowlevel.currently_ki_protected()
        protected.clear()
        del item
        assert not collection

    private_apis.protect_weakref_callbacks()
    trio.run(main)
    assert protected
    assert all(protected)


def test_forked_child_can_use_worker_threads_after_the_cache_is_emptied():
    def run_job():
        done = threading.Event()
        trio.lowlevel.start_thread_soon(lambda: None, lambda _: done.set())
        return done.wait(20)

    def child():
        private_apis.forget_idle_worker_threads()
        return run_job()

    # A worker returns to the cache before it delivers its result, so the cache is now not empty.
    assert run_job()
    assert in_child(child) == "True"
