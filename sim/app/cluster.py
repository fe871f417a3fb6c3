"""A simulated cluster of real `Node` objects, for application tests."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable
from typing import Any, Self

import trio

from coterie.gossip import MemberEvent
from coterie.node import Config, Node
from coterie.node.config import HostName
from coterie.node.system import install_system_factory
from coterie.sim.app.network import Wire, reject_unsupported_faults
from coterie.sim.app.runner import current_run, now
from coterie.sim.app.system import AppHost, CrashedError, SimulatedMachine
from coterie.sim.environment.event_queue import SECOND, check_finite, nanoseconds
from coterie.sim.environment.host import address_of, look_up_node, rejoin_targets
from coterie.sim.environment.network import Faults
from coterie.sim.environment.random_streams import derive_bytes
from coterie.sim.environment.trace import Kind
from coterie.sim.errors import SimError
from coterie.sim.simulation import POLL_INTERVAL_NS, Cluster, find_divergent_node, timeout_error

Program = Callable[[Node], Awaitable[object]]


def alive(node: Node) -> list[str]:
    """Return the names of the members that `node` considers alive."""
    return [member.name for member in node.members() if member.state == "alive"]


class SimulatedCluster(Cluster):
    """A cluster of nodes named n0, n1, … that start in order at one instant and join through n0.

    Use it inside `sim.app.run`, as `async with SimulatedCluster(nodes=3) as cluster`. When the
    block exits, all nodes stop immediately without leaving gracefully.
    """

    def __init__(
        self,
        nodes: int = 3,
        seed: int | None = None,
        faults: Faults | None = None,
        *,
        program: Program | None = None,
        **settings: Any,
    ) -> None:
        """Configure the cluster. The nodes start when the context is entered.

        Args:
            nodes: The number of nodes.
            seed: The random seed. Defaults to the seed of the run.
            faults: Network faults that apply to every link.
            program: Called as `program(node)` each time a node starts. It runs until the node
                stops, as if in the same process, so a crash cancels it.
            **settings: Passed to the `Config` of every node.
        """
        self._run = current_run()
        super().__init__(nodes, self._run.seed if seed is None else seed, faults)
        self._program = program
        self._settings = settings
        addresses = [address_of(index) for index in range(nodes)]
        self._wire = Wire(addresses, self.seed, self.faults, self._run.trace)
        self._network, self._trace = self._wire.network, self._run.trace
        self._hosts: dict[str, AppHost] = {}
        for index, address in enumerate(addresses):
            host = AppHost(index, address, self.seed, self._wire, self._run.trace)
            self._hosts[host.name] = host
            self._run.hosts[host.name] = address
        self.events: list[tuple[float, str, MemberEvent]] = []
        """Every membership event at every node so far: (virtual seconds, node, event)."""

    async def __aenter__(self) -> Self:
        install_system_factory(self._machine)
        self._context = trio.open_nursery()
        self._nursery = await self._context.__aenter__()
        self._nursery.start_soon(self._wire.run)
        for host in self._hosts.values():
            await self._start(host, [] if host.index == 0 else ["n0"])
        return self

    async def __aexit__(self, *_: object) -> None:
        # An exception of the caller propagates by itself; the nursery raises its own only.
        with trio.CancelScope(shield=True):
            for host in self._hosts.values():
                if host.node is not None:
                    self._kill(host)
                if host.boots:
                    await host.ended.wait()
        self._nursery.cancel_scope.cancel()
        await self._context.__aexit__(None, None, None)

    # Nodes.

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes, including stopped nodes."""
        return tuple(self._hosts)

    def __getitem__(self, name: str) -> Node:
        """Return the node called `name`.

        Raises:
            KeyError: There is no such node.
            SimError: The node is not running.
        """
        if name not in self._hosts:
            raise KeyError(name)
        return self._running(name)[1]

    def crash(self, name: str) -> None:
        """Kill a node immediately, losing any changes that have not reached the disk.

        The node's tasks are cancelled. `finally` blocks in your code still run, but cannot affect
        the network or the disk.
        """
        host, _ = self._running(name)
        host.record(Kind.CRASH)
        self._kill(host)

    async def leave(self, name: str) -> None:
        """Make a node leave gracefully, and wait until it has stopped."""
        host, _ = self._running(name)
        host.record(Kind.LEAVE)
        host.asked_to_leave.set()
        await host.ended.wait()

    async def restart(self, name: str, *, lose_disk: bool = False) -> Node:
        """Restart a node that crashed or left, with an empty disk if `lose_disk` is true.

        Raises:
            SimError: The node is unknown or still running.
        """
        host = self._host(name)
        if host.node is not None:
            raise SimError(f"{name} is running; it must crash or leave before it can restart")
        await host.ended.wait()
        if lose_disk:
            host.files.clear()
        others = rejoin_targets(host.index, len(self._hosts))
        return await self._start(host, [f"n{other}" for other in others])

    def skew(self, name: str, seconds: float) -> None:
        """Offset a host's wall clock from true time by `seconds` (negative for behind).

        The offset persists across restarts.
        """
        host = self._host(name)
        host.skew = round(check_finite(seconds, "skew must be a number of seconds") * SECOND)
        host.record(Kind.SKEW, b"%d" % host.skew)

    # The network.

    def link(self, a: str, b: str, **faults: float | None) -> None:
        """Override the faults of the link from `a` to `b` until the next call for that link.

        `faults` accepts any field of `Faults` except `rebind` and `replay`. Omitted fields keep
        their cluster-wide values.
        """
        reject_unsupported_faults(self.faults.changed(faults))
        super().link(a, b, **faults)

    def _time(self) -> int:
        return now()

    # Waiting, and results.

    async def until(self, predicate: Callable[[], object], timeout: float) -> float:
        """Wait until `predicate()` is true, and return the elapsed virtual seconds.

        Raises:
            SimTimeout: The predicate was still false after `timeout` virtual seconds.
        """
        start = now()
        limit = start + nanoseconds(timeout, "timeout")
        while not predicate():
            if now() >= limit:
                raise timeout_error(timeout, now(), self.seed)
            await trio.sleep(min(POLL_INTERVAL_NS, limit - now()) / SECOND)
        return (now() - start) / SECOND

    async def converged(self, timeout: float) -> float:
        """Wait for the cluster to converge, and return the elapsed virtual seconds.

        The cluster has converged when all running nodes hold the same data and consider exactly the
        running nodes alive.

        Raises:
            SimTimeout: The cluster did not converge within `timeout` virtual seconds.
        """
        return await self.until(self.agree, timeout)

    def agree(self) -> bool:
        """Return whether the cluster is currently converged."""
        nodes = [host.node for host in self._hosts.values() if host.node is not None]
        running = [node for node in nodes if node.phase == "running"]
        return find_divergent_node(running, alive) < 0

    @property
    def messages(self) -> int:
        """The number of datagrams sent so far, including lost datagrams."""
        return self._wire.messages

    @property
    def trace_hash(self) -> str:
        """The hash of all events of this run so far."""
        return self._run.trace_hash

    # Processes.

    async def _start(self, host: AppHost, join: list[str]) -> Node:
        host.ended = trio.Event()
        host.asked_to_leave = trio.Event()
        settings = {
            "name": host.name,
            "bind": str(host.address),
            "join": [str(self._hosts[name].address) for name in join],
            "secret": b64encode(derive_bytes(self.seed, "cluster secret")),
            "data_dir": host.name,
        }
        await self._nursery.start(self._run_node, host, Config(**(settings | self._settings)))
        return self._running(host.name)[1]

    async def _run_node(
        self, host: AppHost, config: Config, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run a node and its program on `host` until the node leaves or crashes."""
        try:
            async with Node(config) as node:
                host.node = node
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._record_events, host, node)
                    if self._program is not None:
                        nursery.start_soon(self._program, node)
                    task_status.started()
                    await host.asked_to_leave.wait()
                    host.node = None
                    nursery.cancel_scope.cancel()
        except* CrashedError:
            pass
        finally:
            host.node = None
            if host.machine is not None:
                host.machine.over = True
            host.ended.set()

    async def _record_events(self, host: AppHost, node: Node) -> None:
        """Record the membership events of a node."""
        async for event in node.events():
            if isinstance(event, MemberEvent):
                member = event.member
                words = f"{type(event).__name__} {member.name} {member.state} {member.incarnation}"
                host.record(Kind.MEMBER, words.encode())
                self.events.append((now() / SECOND, host.name, event))

    def _kill(self, host: AppHost) -> None:
        host.node = None
        assert host.machine is not None
        host.machine.crash()

    def _machine(self, config: Config) -> SimulatedMachine:
        """Boot the host for `config`, found by node name or, for an unnamed node, by address."""
        here = [p for p in self._hosts.values() if str(p.address) == config.bind]
        unnamed = isinstance(config.name, HostName) and here
        return (here[0] if unnamed else self._host(config.name)).boot(config)

    def _host(self, name: str) -> AppHost:
        return look_up_node(name, self._hosts)

    def _running(self, name: str) -> tuple[AppHost, Node]:
        host = self._host(name)
        if host.node is None:
            raise SimError(f"{name} is not running: it crashed or left; call restart() first")
        return host, host.node
