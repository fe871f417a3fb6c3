"""A watch delivers only the names and the keys that it was asked for."""

import pytest

from coterie.node import EntryDeleted, EntryPut, Node
from tests.node.trio_nodes import config


async def test_bare_name_is_refused_unless_it_ends_like_a_prefix():
    async with Node(config("a")) as node:
        with pytest.raises(TypeError, match=r"exact=True.*prefix="):
            node.watch("cart/1")
        node.counter("cart/1").increment()
        node.counter("cart/12").increment()
        assert (await anext(node.watch("cart/1", exact=True))).values == {"cart/1": 1}
        for watch in node.watch("cart/"), node.watch(prefix="cart/1"):
            assert (await anext(watch)).values == {"cart/1": 1, "cart/12": 1}


async def test_ormap_is_watched_by_key():
    async with Node(config("a")) as node:
        carts = node.ormap("carts")
        carts.map("bob").counter("tea").increment()
        watch = node.watch("carts", exact=True)
        await anext(watch)
        carts.map("ann").counter("milk").increment(2)
        assert await anext(watch) == EntryPut("carts", "ann", {"milk": 2})
        carts.delete("bob")
        assert await anext(watch) == EntryDeleted("carts", "bob")
