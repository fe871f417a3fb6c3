"""The steps of the demo, in order, and their checks.

The demo asks the agents over HTTP alone, as any user would, and believes only their answers. Data
that differs from the expectation is a `DemoError`, and so is a step that takes too long.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from types import FrameType
from typing import Self

from rich.console import Console, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from coterie.agent.process.signals import ENDING, TOGETHER
from coterie.cli.demo import workload
from coterie.cli.demo.cluster import Agent, Cluster, DemoError, View
from coterie.node.errors import NodeError

NAMES = ("n1", "n2", "n3", "n4", "n5")
SECONDS_MAX = 90.0
POLL_SECONDS = 0.05


def run(*, keep: bool) -> int:
    """Run the demo; 0 when every check passed."""
    cluster = Cluster(NAMES)
    pool = ThreadPoolExecutor(len(NAMES))
    logs = f"look at the agents' logs in {cluster.directory}"
    finished = failed = False
    with interrupted_by_signals(cluster):
        try:
            with LiveScreen() if sys.stdout.isatty() else Screen() as screen:
                Story(cluster, screen, pool).tell()
            finished = True
        except NodeError as error:
            failed = True
            why = cluster.deaths() or error.why
            raise DemoError(f"the demo failed: {error.what}", why=why, remedy=logs) from None
        finally:
            if keep and finished:
                cluster.release()
            else:
                cluster.close(keep_logs=failed)
            pool.shutdown(cancel_futures=True)
    if keep:
        print(next_commands(cluster))
    return 0


@contextmanager
def interrupted_by_signals(cluster: Cluster) -> Iterator[None]:
    """Raise `KeyboardInterrupt` at the first signal, so that the agents can leave. A second one
    kills them and ends this process at once.
    """
    first: float | None = None

    def interrupt(number: int, _frame: FrameType | None) -> None:
        nonlocal first
        if first is None:
            first = time.monotonic()
            raise KeyboardInterrupt
        if number != signal.SIGHUP and time.monotonic() - first > TOGETHER:
            cluster.kill()
            os._exit(128 + number)

    before = {number: signal.getsignal(number) for number in (*ENDING, signal.SIGHUP)}
    for number, handler in before.items():
        if handler is not signal.SIG_IGN:  # as SIGHUP is after `nohup`
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def next_commands(cluster: Cluster) -> str:
    """Commands to try while the agents go on running."""
    first = cluster.agents[0]
    pids = " ".join(str(agent.pid) for agent in cluster.agents)
    return f"""
The agents go on running:
{chr(10).join(f"  {agent.name}  {agent.http}" for agent in cluster.agents)}
Talk to one of them:
  export COTERIE_AGENT={first.http}
  coterie members
  coterie counter increment visits
  coterie map get settings
End them and, once they have left, remove their data:
  kill {pids}
  rm -r {cluster.directory}"""


class Story:
    """One run of the demo. ``times`` and ``expected`` grow with each step."""

    def __init__(self, cluster: Cluster, screen: Screen, pool: ThreadPoolExecutor) -> None:
        self.cluster = cluster
        self.screen = screen
        self.pool = pool
        self.agents = cluster.agents
        self.expected = workload.Expected()
        self.times: list[tuple[str, float]] = []
        self.deadline = time.monotonic() + SECONDS_MAX

    def tell(self) -> None:
        """Run all steps, from the first process to the last comparison."""
        self.join()
        self.load()
        self.lose_one()
        self.bring_it_back()
        self.cut_and_heal()
        self.compare()

    def join(self) -> None:
        """Start one agent, and four that know only its address."""
        seed, *others = self.agents
        self.screen.step(f"starting five agents; {seed.name} is the one that the others call")
        seed.start(join=[])
        self.until("the first agent is ready", seed.is_ready)
        began = time.monotonic()
        for agent in others:
            agent.start(join=[seed.gossip])
        for agent in others:
            self.until(f"{agent.name} is ready", agent.is_ready)
        self.until_all_agree()
        self.took("four agents started and joined", began)

    def load(self) -> None:
        """Write real data through all agents at the same time."""
        packages = list(workload.installed_packages().items())
        words = workload.readme_words()[: workload.WORDS]
        self.screen.step(
            f"writing {len(packages)} packages, {len(words)} words of the README and a set of "
            "sessions, through all five at once"
        )

        def write(index: int, agent: Agent) -> None:
            share = slice(index, None, len(self.agents))
            workload.put_packages(agent.client, dict(packages[share]), self.expected)
            workload.count_words(agent.client, words[share], self.expected)
            workload.come_and_go(agent.client, agent.name, self.expected)

        began = time.monotonic()
        self.at_once(self.agents, write)
        self.took("everything written", began)
        self.until_all_agree()
        self.took("written and equal everywhere", began)

    def lose_one(self) -> None:
        """Kill the agent that all others joined through, and go on without it."""
        victim, *others = self.agents
        self.screen.step(f"killing {victim.name} (SIGKILL)")
        began = time.monotonic()
        victim.kill()
        self.until_all_see("failed", [victim], among=others)
        self.took(f"the other four say that {victim.name} failed", began)
        self.screen.step("writing more without it")

        def write(index: int, agent: Agent) -> None:
            workload.increment(agent.client, "written-without-it", index + 1, self.expected)
            workload.put(agent.client, f"written-by-{agent.name}", [index, None], self.expected)
            workload.remove(agent.client, f"{victim.name}/{3 * index}", self.expected)

        self.at_once(others, write)
        workload.put(others[0].client, "theme", "plain", self.expected)
        workload.put(others[0].client, "motd", "welcome", self.expected)

    def bring_it_back(self) -> None:
        """Restart the killed agent, which joins through another agent and has to catch up."""
        victim, *others = self.agents
        self.screen.step(f"restarting {victim.name}")
        began = time.monotonic()
        victim.start(join=[others[-1].gossip])
        self.until(f"{victim.name} is ready again", victim.is_ready)
        self.until_all_agree()
        self.took(f"{victim.name} restarted, rejoined and caught up", began)

    def cut_and_heal(self) -> None:
        """Partition the cluster, make conflicting writes on both sides, and heal it."""
        left, right = self.agents[:2], self.agents[2:]
        names = " and ".join("+".join(agent.name for agent in side) for side in (left, right))
        self.screen.step(f"cutting the cluster in {names}")
        began = time.monotonic()
        self.cluster.cut(left)
        self.until_all_see("failed", right, among=left)
        self.until_all_see("failed", left, among=right)
        self.took("both sides say that the other failed", began)
        self.screen.step("writing on both sides")
        self.write_against_each_other(left, right)
        self.screen.step("healing the cut")
        began = time.monotonic()
        self.cluster.heal()
        self.until_all_agree()
        self.took("healed: five views and five digests agree", began)

    def write_against_each_other(self, left: Sequence[Agent], right: Sequence[Agent]) -> None:
        """Make conflicting writes, each with one certain outcome."""
        expected = self.expected

        def count(index: int, agent: Agent) -> None:
            workload.increment(agent.client, "written-while-cut", 10 + index, expected)
            workload.add(agent.client, f"{agent.name}/while-cut", expected)

        self.at_once(self.agents, count)
        contested = f"{right[0].name}/0"
        workload.remove(left[0].client, contested, expected)
        workload.add(right[0].client, contested, expected)  # an add wins over a concurrent remove
        workload.put(left[0].client, "theme", "dark", expected)
        workload.put(right[0].client, "theme", "light", expected)  # the later put wins
        workload.put(left[1].client, "motd", "gone in a moment", expected)
        workload.delete(right[1].client, "motd", expected)  # a delete is a write like any other

    def compare(self) -> None:
        """Compare the data of every agent with the expectation, and show the figures."""
        total = len(self.expected.counters())
        self.screen.step(f"comparing everything, {total} counters included, at every agent")
        began = time.monotonic()
        self.at_once(
            self.agents, lambda _, agent: workload.check(agent.client, agent.name, self.expected)
        )
        self.took("compared: everything is as it has to be", began)
        views = self.cluster.views()
        if time.monotonic() > self.deadline:
            raise DemoError(f"the demo took longer than {SECONDS_MAX:g} s")
        self.screen.show(views)
        self.screen.tables(time_table(self.times), traffic_table(views))

    def took(self, what: str, began: float) -> None:
        """Note and print the time that a step took."""
        seconds = time.monotonic() - began
        self.times.append((what, seconds))
        self.screen.step(f"{what} ({seconds:.2f} s)")

    def at_once(self, agents: Sequence[Agent], action: Callable[[int, Agent], None]) -> None:
        """Run an action for several agents at the same time, one thread each."""
        futures = [self.pool.submit(action, index, agent) for index, agent in enumerate(agents)]
        while wait(futures, POLL_SECONDS).not_done:
            self.screen.show(self.cluster.views())
        for future in futures:
            future.result()

    def until_all_see(self, state: str, subjects: Sequence[Agent], among: Sequence[Agent]) -> None:
        """Wait until the agents ``among`` all see all subjects in a state."""

        def holds(views: dict[str, View | None]) -> bool:
            seen = [views[agent.name] for agent in among]
            return all(
                view is not None and all(view.states.get(s.name) == state for s in subjects)
                for view in seen
            )

        names = ", ".join(agent.name for agent in subjects)
        self.until_views(f"everyone sees {names} {state}", holds)

    def until_all_agree(self) -> None:
        """Wait until every agent sees exactly all agents alive and all digests are equal."""
        everyone = {agent.name: "alive" for agent in self.agents}

        def holds(views: dict[str, View | None]) -> bool:
            seen = [view for view in views.values() if view is not None and view.states == everyone]
            return len(seen) == len(self.agents) and len({view.digest for view in seen}) == 1

        self.until_views("all views and all digests agree", holds)

    def until_views(self, what: str, holds: Callable[[dict[str, View | None]], bool]) -> None:
        """Wait for a condition on the views of all agents, and show them meanwhile."""

        def look() -> bool:
            views = self.cluster.views()
            self.screen.show(views)
            return holds(views)

        self.until(what, look)

    def until(self, what: str, holds: Callable[[], bool]) -> None:
        """Wait until a condition holds; `DemoError` when the time is up."""
        while not holds():
            if time.monotonic() > self.deadline:
                raise DemoError(f"not reached within {SECONDS_MAX:g} s: {what}")
            time.sleep(POLL_SECONDS)


STATE_STYLES = {"alive": "green", "suspect": "yellow", "failed": "red", "left": "dim"}


class Screen:
    """Plain lines, one for each step, with the seconds since the start."""

    def __init__(self) -> None:
        self.started = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        sys.stdout.flush()

    def step(self, text: str) -> None:
        """Print a step that begins or was reached."""
        print(self._line(text), flush=True)

    def show(self, views: Mapping[str, View | None]) -> None:
        """Show the cluster as it is now; plain output leaves that out."""

    def tables(self, *tables: Table) -> None:
        """Print the figures at the end."""
        console = Console(highlight=False)
        for table in tables:
            console.print(table)

    def _line(self, text: str) -> str:
        return f"{time.monotonic() - self.started:5.1f} s  {text}"


class LiveScreen(Screen):
    """The steps and, always below them, a table of the agents and what each sees now."""

    def __init__(self) -> None:
        super().__init__()
        self.views: Mapping[str, View | None] = {}
        self.live = Live(refresh_per_second=8, get_renderable=self.render)

    def __enter__(self) -> Self:
        self.live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.live.stop()

    def step(self, text: str) -> None:
        """Add a line above the table, where it stays."""
        self.live.console.print(Text(self._line(text)))

    def show(self, views: Mapping[str, View | None]) -> None:
        """Replace the table of the agents."""
        self.views = dict(views)

    def tables(self, *tables: Table) -> None:
        """End the live display before the figures are printed below it."""
        self.live.stop()
        super().tables(*tables)

    def render(self) -> RenderableType:
        table = Table("agent", "sees", "digest of its data", "datagrams sent", "bytes sent")
        for name, view in self.views.items():
            if view is None:
                table.add_row(name, Text("not running", style="red"), "", "", "")
            else:
                table.add_row(name, seen(view), view.digest[:16], *traffic(view, "sent"))
        return table


def seen(view: View) -> Text:
    """The number of members that an agent sees in each state."""
    counts = Counter(view.states.values())
    parts = [
        Text(f"{counts[state]} {state}", style=style)
        for state, style in STATE_STYLES.items()
        if counts[state]
    ]
    return Text(", ").join(parts)


def traffic(view: View, direction: str) -> tuple[str, str]:
    """Datagrams and bytes, sent or received, in groups of three digits."""
    figures = view.statistics
    return f"{figures[f'datagrams_{direction}']:,}", f"{figures[f'bytes_{direction}']:,}"


def time_table(times: Sequence[tuple[str, float]]) -> Table:
    table = Table("what", "seconds", title="Times", title_justify="left")
    for what, seconds in times:
        table.add_row(what, f"{seconds:.2f}")
    return table


def traffic_table(views: Mapping[str, View | None]) -> Table:
    """The traffic of each agent since it was started."""
    header = ("agent", "datagrams sent", "bytes sent", "datagrams received", "bytes received")
    table = Table(*header, title="Traffic since the start of each agent", title_justify="left")
    for name, view in views.items():
        if view is not None:
            table.add_row(name, *traffic(view, "sent"), *traffic(view, "received"))
    return table
