"""A sale, a drop or a kill coincides with the moment at which rights change hands."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.allowances import WAIT_TIMEOUT_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import MIN_DELAY_SECONDS, Scenario, make_durable
from tests.deployments.setups import Setup

SHARE = 1000
CHECK_INTERVAL_SECONDS = 0.004
COMMIT_SECONDS = 0.05
RECEIPT_BYTES = 800
CATALOG_BYTES = 4000


class RightsHandover(Scenario):
    """Checks all the time that the running members cannot sell more than the unsold stock."""

    VARIANTS = (
        "kill in a leave",
        "kill in a return",
        "slow sale",
        "drop",
        "kill in an unready leave",
    )

    @staticmethod
    def adjust_setup(setup: Setup, _variant: str, _random: Random) -> Setup:
        setup = replace(setup, handicap="nothing", uses_shards=False, commit_seconds=COMMIT_SECONDS)
        return make_durable(setup)

    async def _play(self, variant: str) -> None:
        lender, *others = self._shuffled_members()
        lender.node.bounded("stock").increment(SHARE)
        await lender.call_async(lambda node: node.sync(acks="all", timeout=30))
        self._unsold = SHARE
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._check_rights)
            if variant == "kill in a leave":
                self._fleet.stop([lender])
                await self._kill_after_handover(lender)
            elif variant == "kill in an unready leave":
                await self._kill_unready_leaver(lender, others)
            elif variant == "kill in a return":
                await self._orchestrator.stop([lender])
                heir = await self._await_holder(lender)
                await self._orchestrator.start(lender.host)
                await self._kill_after_handover(heir)
            elif variant == "slow sale":
                await self._sell_during_return(lender)
            else:
                with self._outage(others[0].host):
                    others[0].node.drop("stock")
                    await self._restart([lender], self._draw_delay(1))
                    (await self._await_holder(lender)).node.bounded("stock").decrement()
            nursery.cancel_scope.cancel()
        await self._recovery.recover()
        left = 0 if variant == "drop" else self._unsold
        await self._timeline.wait_until(lambda: self._is_at(lender.host, left), "the rights return")

    def _rights(self) -> dict[Process, int]:
        return {
            each: each.node.bounded("stock").rights for each in self._fleet.running if each.node
        }

    def _is_at(self, host: int, left: int) -> bool:
        return all(
            each.node.bounded("stock").value == left
            and rights == (left if each.host == host else 0)
            for each, rights in self._rights().items()
        )

    async def _check_rights(self) -> None:
        while sum(self._rights().values()) <= self._unsold:  # noqa: ASYNC110
            await trio.sleep(CHECK_INTERVAL_SECONDS)
        self._timeline.fail(f"the rights are {self._rights()}, but {self._unsold} are unsold")

    async def _await_holder(self, previous: Process) -> Process | None:
        """Return the process that has the rights after `previous`, as soon as there is one."""
        with trio.move_on_after(WAIT_TIMEOUT_SECONDS):
            while True:
                for process, rights in self._rights().items():
                    if rights and process is not previous:
                        return process
                await trio.sleep(CHECK_INTERVAL_SECONDS)
        return self._timeline.fail(f"no member has got the rights of {previous}")

    async def _kill_after_handover(self, holder: Process) -> None:
        """Kill `holder` before its latest commit, and restart it where it can learn nothing."""
        await self._await_holder(holder)
        with self._outage(holder.host):
            self._fleet.kill([holder])
            await holder.exited.wait()
            await self._orchestrator.start(holder.host)
            await self._orchestrator.wait_until_ready()
            await trio.sleep(1)

    async def _kill_unready_leaver(self, lender: Process, others: list[Process]) -> None:
        """Stop the next process of `lender` during its download, and kill it in that leave."""
        with self._timeline.fault(f"downtime of {lender}", is_split=True):
            await self._orchestrator.kill([lender])
            others[0].node.register("catalog").set(self._random.randbytes(CATALOG_BYTES))
            await others[0].call_async(lambda node: node.sync(acks=len(others), timeout=30))
            await self._orchestrator.start(lender.host)
            (leaver,) = self._fleet.on(lender.host)
            # The catalog cannot reach the leaver, which therefore never catches up.
            heals = [self._fleet.drop_large_datagrams(each, leaver) for each in others]
            await self._timeline.wait_until(
                lambda: (
                    leaver.runtime.peer and leaver.runtime.peer.components.membership.full_others()
                ),
                "the leaver has joined",
            )
            self._fleet.stop([leaver])
            await self._kill_after_handover(leaver)
            assert not leaver.runtime.peer.has_caught_up, "the leaver must never have been ready"
            for heal in heals:
                heal()

    async def _sell_during_return(self, lender: Process) -> None:
        """Let the heir sell just before the claim arrives, in a batch whose push is lost."""
        await self._orchestrator.stop([lender])
        heir = await self._await_holder(lender)
        await self._orchestrator.start(lender.host)
        (returned,) = self._fleet.on(lender.host)
        while not (returned.runtime.peer and returned.runtime.peer.has_caught_up):  # noqa: ASYNC110
            await trio.sleep(MIN_DELAY_SECONDS)
        with self._timeline.fault(f"loss of large datagrams to {returned}", is_split=False):
            senders = [each for each in self._fleet.running if each is not returned]
            heals = [self._fleet.drop_large_datagrams(each, returned) for each in senders]
            if heir.node.bounded("stock").rights:
                with heir.node.batch():
                    heir.node.bounded("stock").decrement()
                    heir.node.register("receipt").set(self._random.randbytes(RECEIPT_BYTES))
                self._unsold -= 1
            await trio.sleep(1)
            for heal in heals:
                heal()
