"""The soak test (`make soak`): real processes under load and faults, for several minutes.

The first part takes embedded nodes through the histories of the deployment suite (`deployments`).
To repeat the setup and the operations of a history, pass the arguments that it printed.

The second part takes gunicorn, uvicorn and Celery through reloads, pools, pauses, kills and
restarts (`servers`). Its histories print their arguments too.

The third part has one cluster of agents. Clients write, read, query and disconnect continuously
(`load`), while agents are restarted, killed, partitioned and deprived of their data directories.
The clients pause after each round. All agents must then agree and have every acknowledged write,
and no resource may have grown (`growth`). A running agent must never be declared failed. The
program prints each violation and exits with status 1.
"""

import argparse
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from random import Random

from coterie.agent.client import AgentProblemError, AgentUnreachableError
from coterie.bench.agents import AgentLog
from coterie.cli.demo.cluster import Agent, block
from tests.agent.clusters import Cluster
from tests.soak.deployments import fixed_plan, run_deployments, run_history
from tests.soak.growth import Member, figures, grown
from tests.soak.load import Load, wait_for
from tests.soak.servers.histories import run_server_histories, run_server_history

DEPLOYMENT_SHARE, SERVER_SHARE, AGENT_SHARE = 0.33, 0.3, 0.2
"""The shares of `--seconds` in which each part starts new work. The rest is for finishing it."""

VETERANS = 2
"""The agents that are never restarted, and whose resource usage must not grow."""

PARTITION_SECONDS = 5.0
"""The duration of a partition in seconds. Failures are declared after about three seconds."""

SETTLE_TIMEOUT_SECONDS = 60.0
"""The timeout in seconds for agents to become ready, converge or exit. An agent that has lost its
data can need half of this time on a busy host.
"""

LOG_DELAY_SECONDS = 1.0
"""How many seconds after an incident agents may still log it."""


class Soak:
    """A cluster, its clients, and the violations found so far."""

    def __init__(self, seed: int) -> None:
        self.findings: list[str] = []
        self.random = Random(seed)
        self.cluster = Cluster(["a", "b", "c", "d", "e"])
        self.agents = self.cluster.agents
        self.movable = self.agents[VETERANS:]
        self.load = Load(self.agents, VETERANS, seed, self.findings.append)
        self.excused: list[tuple[float, float, set[str]]] = []
        """The periods in which particular members may be declared failed."""

    def run(self, seconds: float) -> list[str]:
        """Run rounds for the given time, but at least two, and return the violations."""
        until = time.monotonic() + seconds
        with ExitStack() as stack:
            stack.callback(self.end)
            for agent in self.agents:
                self.start(agent)
            secret = (self.cluster.directory / "secret").read_text()
            self.inside = stack.enter_context(Member(self.agents[0].gossip, secret))
            self.load.fill()
            stack.enter_context(self.load)
            before: list[dict[str, float]] = []
            rounds = writes = 0
            while rounds < 2 or time.monotonic() < until:
                incidents = [self.roll, self.crash, self.cut, self.lose_folder]
                for incident in self.random.sample(incidents, len(incidents)):
                    incident()
                with self.load.resting():
                    self.agree()
                    rounds += 1
                    # Increments are logged like map writes.
                    updates = self.load.done["writes"] + self.load.done["increments"]
                    now = self.settled(before, updates - writes)
                    # The first round is the warm-up.
                    if rounds == 1:
                        before, writes = now, updates
                    print(f"round {rounds}: {dict(self.load.done)}", *now, sep="\n  ", flush=True)
            self.judge()
        return self.findings

    def end(self) -> None:
        """Stop all agents, and keep their logs if there was a violation."""
        self.cluster.close(keep_logs=bool(self.findings))
        if self.findings:
            print(f"logs: {self.cluster.directory}")

    # Faults.

    def start(self, agent: Agent) -> None:
        """Start an agent, and wait until it is ready."""
        agent.start(join=[other.gossip for other in self.agents if other.gossip])
        self.expect(lambda: is_ready(agent), f"{agent.name} is ready")

    def roll(self) -> None:
        """Restart agents one by one."""
        for agent in self.movable:
            agent.terminate()
            agent.wait(SETTLE_TIMEOUT_SECONDS)
            self.expect(lambda agent=agent: agent.pid is None, f"{agent.name} has left")
            self.start(agent)

    def crash(self) -> None:
        """Kill an agent, and start it again."""
        agent = self.random.choice(self.movable)
        with self.excuse(agent.name):
            agent.kill()
            self.start(agent)

    def cut(self) -> None:
        """Partition the cluster, then heal it."""
        side = [self.agents[0], self.random.choice(self.movable)]
        rest = [agent for agent in self.agents if agent not in side]
        with self.excuse(self.inside.name, *(agent.name for agent in self.agents)):
            self.inside.block([agent.gossip for agent in rest])
            for agent in self.agents:
                block(agent, rest if agent in side else [*side, self.inside])
            time.sleep(PARTITION_SECONDS)
            self.inside.block([])
            self.cluster.heal()
            self.expect(self.is_together, "all are together after a partition")

    def lose_folder(self) -> None:
        """Delete the data directory of an agent, which must notice and leave."""
        agent = self.random.choice(self.movable)
        with self.excuse(agent.name):
            shutil.rmtree(agent.directory / agent.name)
            self.expect(lambda: agent.exit_code() == 4, f"{agent.name} ends without its data")
            agent.kill()
            self.start(agent)

    @contextmanager
    def excuse(self, *names: str) -> Iterator[None]:
        """Allow these members to be declared failed during the block."""
        began = time.time()
        yield
        self.excused.append((began, time.time() + LOG_DELAY_SECONDS, set(names)))

    # Checks.

    def expect(self, holds: Callable[[], bool], what: str) -> None:
        """Record a violation if a condition does not become true in time."""
        if not wait_for(holds, SETTLE_TIMEOUT_SECONDS):
            self.findings.append(f"not within {SETTLE_TIMEOUT_SECONDS:g} s: {what}")

    def is_together(self) -> bool:
        """Return whether every agent lists all members as alive."""
        views = self.cluster.views().values()
        return all(view and set(view.states.values()) == {"alive"} for view in views)

    def agree(self) -> None:
        """Check that all agents have the same data, including every acknowledged write."""

        def is_one() -> bool:
            views = self.cluster.views().values()
            return self.is_together() and len({view and view.digest for view in views}) == 1

        self.expect(is_one, "all agents agree")
        for agent in self.agents:
            self.findings += self.load.losses(agent)

    def settled(self, before: Sequence[dict[str, float]], writes: int) -> list[dict[str, float]]:
        """Return the resource usage of the long-running agents, once closed connections are
        gone.
        """
        now: list[dict[str, float]] = []
        found: list[str] = []
        for agent in self.agents:
            # The test's own connections must not count as growth.
            agent.client.close()

        def is_small() -> bool:
            now[:] = [figures(agent) for agent in self.agents[:VETERANS]]
            found[:] = [
                f"{agent.name}: {each}"
                for agent, old, new in zip(self.agents, before, now, strict=False)
                for each in grown(old, new, writes)
            ]
            found[:] += self.inside.excess(len(self.agents) + 1)
            return not found

        if not wait_for(is_small, SETTLE_TIMEOUT_SECONDS):
            self.findings += found
        return now

    def judge(self) -> None:
        """Check in the logs that no running agent was declared failed."""
        for agent in self.agents:
            journal = AgentLog(agent.log)
            journal.read()
            journal.close()
            for at, name, state in journal.state_changes:
                if state == "failed" and not any(
                    begin <= at <= end and name in names for begin, end, names in self.excused
                ):
                    when = time.strftime("%H:%M:%S", time.gmtime(at))
                    self.findings.append(f"{when} {agent.name} took {name} for failed, which ran")


def is_ready(agent: Agent) -> bool:
    """Return whether `/readyz` responds with 200."""
    with suppress(AgentUnreachableError, AgentProblemError):
        return agent.is_ready() and agent.client.get("readyz")["status"] == "ready"
    return False


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one soak, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=900.0)
    parser.add_argument("--seed", type=int, default=os.getpid())
    parser.add_argument("--history", type=int, metavar="SEED", help="run only this history")
    parser.add_argument(
        "--server-history", type=int, metavar="SEED", help="run only this history of a server"
    )
    parser.add_argument("--operations", nargs="*", default=[], help="the operations of a history")
    args = parser.parse_args(arguments)
    if args.history is not None:
        findings = run_history(args.history, fixed_plan(args.operations))
    elif args.server_history is not None:
        findings = run_server_history(args.server_history, args.operations)
    else:
        print(f"--seed {args.seed}", flush=True)
        findings = run_deployments(args.seed, DEPLOYMENT_SHARE * args.seconds)
        findings += run_server_histories(args.seed, SERVER_SHARE * args.seconds)
        findings += Soak(args.seed).run(AGENT_SHARE * args.seconds)
    print("\n".join(findings) or "no violation was found")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
