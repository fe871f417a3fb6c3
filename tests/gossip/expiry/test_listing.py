"""`names` agrees with reads while a name is used again after its deadline."""

import trio

from coterie.sim.app import SimulatedCluster, run


def test_name_is_listed_as_soon_as_a_write_after_its_deadline_can_be_read():
    async def main():
        async with SimulatedCluster(2) as cluster:
            writer, reader = cluster["n0"], cluster["n1"]
            await cluster.until(lambda: writer.readiness.ready and reader.readiness.ready, 30)
            writer.set("cart").add("old")
            writer.expire("cart", 1)
            await trio.sleep(1.002)
            writer.set("cart").add("new")
            with trio.fail_after(1):
                while True:
                    is_listed = "cart" in reader.names()
                    if "new" in reader.set("cart"):
                        return is_listed
                    await trio.sleep(0.0001)

    assert run(main, seed=1).value
