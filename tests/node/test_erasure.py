"""An erasure is confirmed when nothing is left, and not before."""

from __future__ import annotations

import trio

from coterie.crdt import CausalContext, HybridClock, LWWMap, Store
from coterie.crdt.erasure import mark
from coterie.node.storage.erasure import is_gone
from tests.gossip.conversation import Conversation, where


async def confirms(store, seen):
    """Whether the member with this store says by now that nothing is left."""
    with trio.move_on_after(1):
        return await is_gone(store, None, lambda: None, seen, lambda: None)
    return False


async def test_a_member_that_lacks_the_removal_of_another_one_confirms_nothing(autojump_clock):
    talk = Conversation()
    first, second, late = (talk.peer(name, join=[where("n0")]) for name in ("n0", "n1", "n2"))
    talk.until(talk.settled, 30)
    first.open_value("people", LWWMap)["ann"] = "address"
    talk.until(talk.agreed, 5)
    talk.run(5)
    talk.cut(["n0", "n1"], ["n2"])
    first.store.remove([*first.store.entries])
    talk.until(lambda: not second.open_value("people", LWWMap), 5)
    seen = mark(second.store)
    assert not await confirms(late.store, seen)
    talk.heal()
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    talk.run(5)
    assert await confirms(late.store, seen)
    assert not late.open_value("people", LWWMap)


async def test_no_key_is_left_in_the_log(autojump_clock):
    remover, asker, store = (Store(name, HybridClock(lambda: 1)) for name in "abc")
    store.join(remover.change([], [b"ann"]))
    store.join(asker.change([], [b"mark"]))
    store.cut(CausalContext([("b", 1, 1)]))
    assert not await confirms(store, ["b", 1])
    store.cut(store.context.copy())
    assert await confirms(store, ["b", 1])
