"""Stories: ordered sequences of faults, interleaved with operations on a few contested keys.

Garbage collection bugs need several events in a specific order: a write that only one member has,
that member's absence, a change to the same key elsewhere, and the member's return. Independent
faults almost never line up this way. A story randomizes each phase but keeps the order.

A step that cannot take effect is skipped, so a story may restart a node that never stopped. `sever`
and `cut` block links until `mend`, and `link` without faults restores a link.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from coterie.gossip.lifecycle.handoff import MAX_HANDOFF_NS
from coterie.gossip.timing import SECOND
from coterie.sim.plans.distributions import draw_intensity, log_uniform, log_uniform_int
from coterie.sim.plans.plan import Step

MAX_STORY_RESTARTS = 40
"""The maximum number of restarts in one story."""

NARROW_MTU = 576
"""The MTU of a link that passes membership messages, but no large writes."""

CONTESTED_KEYS = ("contested-0", "contested-1", "contested-2")
"""The map keys that stories change."""


class Story:
    """A list of steps under construction, and its current time."""

    def __init__(self, random: Random, names: Sequence[str], subjects: Sequence[str]) -> None:
        self.random = random
        self.names = list(names)
        self.subject = random.choice(subjects)
        """The key of `OPERATIONS` for the operations in this story."""
        self.at = round(random.uniform(1.0, 5.0), 3)
        self.steps: list[Step] = []

    def add(self, action_name: str, **arguments: Any) -> None:
        """Add a step at the current time."""
        self.steps.append(Step(self.at, action_name, arguments))

    def wait(self, low: float, high: float) -> None:
        """Advance the time by a random interval between `low` and `high` seconds."""
        self.at = round(self.at + log_uniform(self.random, low, high), 3)

    def maybe(self, probability: float) -> bool:
        """Return True with the given `probability`."""
        return self.random.random() < probability

    def shuffled(self, without: str = "") -> list[str]:
        """Return the nodes in a random order."""
        names = [name for name in self.names if name != without]
        return self.random.sample(names, len(names))

    def burst(self, nodes: Sequence[str], max_operations: int = 4) -> None:
        """Add between 1 and `max_operations` operations at random members of `nodes`."""
        for _ in range(self.random.randint(1, max_operations)):
            OPERATIONS[self.subject](self, self.random.choice(nodes))
            self.wait(0.001, 0.05)

    def seed_data(self, node: str, padding: int = 0) -> None:
        """Add operations that give the other nodes something to delete, reset or inherit."""
        if self.subject == "map":
            for key in CONTESTED_KEYS:
                value = f"{self.random.randrange(10**6):{padding}}"
                self.add("put", node=node, name="settings", key=key, value=value)
        elif self.subject == "rights":
            self.add("increment", node=node, name="tickets", type="bounded", amount=10)
            self.add("transfer", node=node, name="tickets", amount=3, to=self.shuffled(node)[0])
        else:
            self.add("increment", node=node, name="visitors", amount=self.random.randint(1, 999))

    def isolate(self, node: str) -> None:
        """Cut a node off, until `heal`."""
        shape = self.random.choice(["isolate", "isolate", "mute"])
        rejects = {"refuses": True} if self.maybe(0.25) else {}
        self.add("sever", name="story", shape=shape, nodes=[node, *self.shuffled(node)], **rejects)

    def heal(self) -> None:
        """End the cut that `isolate` began."""
        self.add("mend", name="story")

    def stop(self, node: str, graceful: float) -> None:
        """Stop `node`, by leaving with probability `graceful` and by crashing otherwise."""
        if self.maybe(graceful):
            wait = {"handover": draw_intensity(self.random, 0.5, 4.0)} if self.maybe(0.2) else {}
            self.add("leave", node=node, **wait)
        else:
            self.add("crash", node=node, **({"power": True} if self.maybe(0.3) else {}))


# Operations.


def _change_counter(story: Story, node: str) -> None:
    action_name = story.random.choice(["increment"] * 4 + ["decrement"] + ["reset"] * 2)
    arguments = {} if action_name == "reset" else {"amount": story.random.randint(1, 999)}
    story.add(action_name, node=node, name="visitors", **arguments)


def _put_or_delete(story: Story, node: str) -> None:
    arguments = {"node": node, "name": "settings", "key": story.random.choice(CONTESTED_KEYS)}
    if story.maybe(0.3):
        story.add("put", **arguments, value=story.random.randrange(10**6))
    else:
        story.add("delete", **arguments)


def _change_rights(story: Story, node: str) -> None:
    action = story.random.choice(["increment", "increment", "decrement", "transfer"])
    arguments = {"to": story.shuffled(node)[0]} if action == "transfer" else {"type": "bounded"}
    if action == "decrement":
        story.add(action, node=node, name="tickets", amount=3, ask=True, **arguments)
    story.add(action, node=node, name="tickets", amount=story.random.randint(1, 9), **arguments)


def _extend_session(story: Story, node: str) -> None:
    visitor = f"regular-{story.random.randrange(6)}"
    ttl = log_uniform(story.random, 5.0, 600.0)
    story.add("visit", node=node, visitor=visitor, seconds=round(ttl, 1))


def _hit_rate_limit(story: Story, node: str) -> None:
    for _ in range(4):
        story.add("hit", node=node, name="payments", exact=True, per=20.0)
        story.wait(0.005, 0.02)


OPERATIONS: dict[str, Callable[[Story, str], None]] = {
    "counter": _change_counter,
    "map": _put_or_delete,
    "rights": _change_rights,
    "sessions": _extend_session,
    "limit": _hit_rate_limit,
}
"""For each subject, a function that adds one operation at a node."""


# Stories.


def absence(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a story in which a member with unsent writes disappears and returns much later."""
    story = Story(random, names, ["counter", "counter", "map", "map", "map", "rights", "rights"])
    absent, *others = story.shuffled()
    story.burst(story.names, 6)
    story.burst([absent])
    story.seed_data(absent)
    story.wait(0.3, 1.5)
    # The member makes writes that may not reach the others, and usually stops.
    is_cut_off = story.maybe(0.65)
    # On a narrow link the leave message gets through, but the data does not.
    is_narrow = not is_cut_off and story.maybe(0.7)
    if is_cut_off:
        story.isolate(absent)
    if is_narrow:
        for other in others:
            story.add("link", a=absent, b=other, mtu=NARROW_MTU)
    story.burst([absent], 2)
    story.seed_data(absent, padding=NARROW_MTU if is_narrow else 0)
    if not is_cut_off or story.maybe(0.75):
        story.wait(0.001, 0.5)
        story.stop(absent, graceful=0.9 if is_narrow else 0.4)
        # A second member stops before noticing the first departure.
        if story.maybe(0.4):
            story.seed_data(others[0])
            story.wait(0.001, 0.05)
            story.stop(others[0], graceful=0.8)
        story.wait(0.1, 4.0)
        if story.maybe(0.7):
            story.heal()
    # The others change the same data.
    for _ in range(random.randint(1, 3)):
        story.burst(others)
        story.wait(1.0, 4.0)
        if story.maybe(0.3):
            story.add("force_leave", node=random.choice(others), who=absent)
        # Rights may be in flight to the process that exits.
        if story.subject == "rights":
            _restart(story, random.choice(others), graceful=0.5)
        elif story.maybe(0.3):
            _restart(story, random.choice(others), lose_disk=story.maybe(0.4))
    # The member returns.
    if is_narrow:
        for other in others:
            story.add("link", a=absent, b=other)
    for node in story.shuffled():
        story.add("restart", node=node)
        story.burst([node], 1)
        story.wait(0.01, 3.0)
    story.heal()
    story.burst(story.names)
    return story.steps


def failed_handoff(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a member that leaves with unsent puts, whose keys are deleted before it returns."""
    story = Story(random, names, ["map"])
    leaver, *others = story.shuffled()
    story.seed_data(leaver)
    story.wait(0.3, 1.5)
    for other in others:
        story.add("link", a=leaver, b=other, mtu=NARROW_MTU)
    story.seed_data(leaver, padding=NARROW_MTU)
    story.wait(0.001, 0.5)
    story.add("leave", node=leaver)
    # The leaver has the only copy of its puts, so it keeps trying for the longest time.
    story.wait(MAX_HANDOFF_NS / SECOND - 3.0, MAX_HANDOFF_NS / SECOND)
    for _ in range(2):
        story.wait(1.0, 4.0)
        story.burst(others)
    story.wait(3.0, 8.0)
    for other in others:
        story.add("link", a=leaver, b=other)
    story.add("restart", node=leaver)
    return story.steps


def _restart(story: Story, node: str, *, lose_disk: bool = False, graceful: float = 0.85) -> None:
    story.stop(node, graceful)
    story.wait(0.15, 0.6)
    story.add("restart", node=node, **({"lose_disk": True} if lose_disk else {}))
    story.wait(0.01, 0.4)


def restarts(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate dozens of restarts, during some of which another member is absent."""
    story = Story(random, names, ["counter", "counter", "counter", "rights"])
    bystander, *others = story.shuffled()
    restarted = others[: random.randint(1, len(others))]
    restart_count = log_uniform_int(random, 4, MAX_STORY_RESTARTS)
    leaves_at, returns_at = sorted(random.sample(range(restart_count + 1), 2))
    story.burst([bystander])
    for number in range(restart_count):
        if number == leaves_at and story.maybe(0.5):
            story.isolate(bystander)
            story.burst([bystander])
        elif number == leaves_at:
            story.stop(bystander, graceful=0.7)
        if number == returns_at:
            story.heal()
            story.add("restart", node=bystander)
        node = random.choice(restarted)
        # If the node is muted, one other member misses its last increments.
        is_muted = story.maybe(0.25)
        if is_muted:
            story.add("cut", name="mute", pairs=[[node, min(story.shuffled(node))]])
        story.burst([node], 2)
        if is_muted:
            story.wait(0.03, 0.1)
            story.add("mend", name="mute")
        _restart(story, node, lose_disk=story.maybe(0.03))
    story.heal()
    story.add("restart", node=bystander)
    story.burst(story.names)
    return story.steps


def full_shutdown(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a full cluster shutdown, after which members may restart from snapshots."""
    story = Story(random, names, ["counter", "counter", "counter", "counter", "rights"])
    order = story.shuffled()
    _stop_all(story, order, one_by_one_probability=0.6)
    _start_all(story, {})
    for _ in range(random.randint(0, 2)):
        has_power = story.maybe(0.4)
        rolled_back = order[-1:] if story.maybe(0.6) else story.shuffled()[: len(order) // 2 + 1]
        crashed = order if story.maybe(0.7) else rolled_back
        for node in crashed:
            story.add("crash", node=node, **({} if has_power else {"power": True}))
        if story.maybe(0.5):
            story.isolate(random.choice(order))
        story.wait(0.05, 0.5)
        _start_all(story, {node: f"stopped {node}" for node in rolled_back if story.maybe(0.8)})
        if story.maybe(0.3):
            # A member stops waiting for the others after ten seconds.
            story.wait(10.0, 12.0)
            story.burst(order, 6)
        story.heal()
    return story.steps


def rollback(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a full shutdown, after which the last member runs twice from the same state.

    The last member to stop keeps all counter lanes on its disk, so both of its processes try to
    acquire them. The other members, as acceptors, must grant each lane only once.
    """
    story = Story(random, names, ["counter"])
    order = story.shuffled()
    last_member = order[-1]
    _stop_all(story, order, one_by_one_probability=1.0)
    _start_all(story, {})
    story.wait(0.5, 2.0)
    story.isolate(last_member)
    story.seed_data(last_member)
    story.burst(order)
    story.add("crash", node=last_member)
    story.wait(0.05, 0.5)
    story.add("restart", node=last_member, snapshot=f"stopped {last_member}")
    # A member stops waiting for the others after ten seconds.
    story.wait(*((10.0, 12.0) if story.maybe(0.7) else (0.1, 10.0)))
    # On a narrow link, the last member sees the acceptors before it learns of the earlier claim.
    narrow = order[:-1] if story.maybe(0.7) else []
    for other in narrow:
        story.add("put", node=other, name="settings", key=CONTESTED_KEYS[0], value="x" * NARROW_MTU)
        story.add("link", a=other, b=last_member, mtu=NARROW_MTU)
    story.heal()
    for _ in range(3):
        story.wait(0.5, 3.0)
        story.burst(order)
    for other in narrow:
        story.add("link", a=other, b=last_member)
    return story.steps


def _stop_all(story: Story, order: Sequence[str], one_by_one_probability: float) -> None:
    """Stop all members, either together or one by one, and take snapshots."""
    for node in order:
        story.burst([node], 2)
    story.wait(0.2, 1.0)
    one_by_one = story.maybe(one_by_one_probability)
    for node in order:
        story.add("leave", node=node)
        if one_by_one:
            story.wait(0.2, 0.6)
    story.wait(1.0, 3.0)
    for node in order:
        story.add("snapshot", node=node, name=f"stopped {node}")


def _start_all(story: Story, snapshots: dict[str, str]) -> None:
    is_staggered = story.maybe(0.3)
    for node in story.shuffled():
        arguments = {"snapshot": snapshots[node]} if node in snapshots else {}
        story.add("restart", node=node, **arguments)
        if is_staggered:
            story.burst([node], 1)
            story.wait(0.05, 1.5)
    story.wait(0.03, 1.5)
    for node in story.shuffled():
        story.add("increment", node=node, name="visitors", amount=story.random.randint(1, 999))
    story.burst(story.names, 2)


def late_transfer(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a transfer of rights that arrives after its recipient has exited."""
    story = Story(random, names, ["rights"])
    sender, recipient, *others = story.shuffled()
    story.seed_data(sender)
    story.burst(story.names)
    story.wait(0.3, 1.5)
    story.isolate(sender)
    story.add("increment", node=sender, name="tickets", type="bounded", amount=2)
    story.add("transfer", node=sender, name="tickets", amount=2, to=recipient)
    story.wait(0.001, 0.5)
    has_left = story.maybe(0.5)
    story.stop(recipient, graceful=1.0 if has_left else 0.0)
    story.wait(3.0, 6.0)
    # The heir may exit too. After a crash, the heir is the next process in the same directory.
    if not has_left:
        story.add("restart", node=recipient)
        story.wait(0.5, 3.0)
        _restart(story, recipient, graceful=0.2)
    elif others and story.maybe(0.3):
        _restart(story, random.choice(others))
    story.heal()
    story.wait(0.1, 2.0)
    story.add("restart", node=recipient)
    story.burst(story.names)
    return story.steps


def erased_counter(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a counter that is erased while a member that was forced to leave changes it."""
    story = Story(random, names, ["counter"])
    absent, *others = story.shuffled()
    story.steps.append(Step(0.0, "configure", {"node": absent, "diskless": True}))
    story.burst(story.names, 6)
    story.seed_data(absent)
    story.wait(0.3, 1.5)
    story.isolate(absent)
    story.seed_data(absent)
    story.wait(6.0, 16.0)
    story.add("force_leave", node=random.choice(others), who=absent)
    for _ in range(random.randint(1, 2)):
        story.add("erase", node=random.choice(others), name="visitors")
        story.wait(2.0, 4.0)
        for node in others:
            story.add("purge", node=node, name="visitors")
            story.wait(0.001, 0.5)
        if story.maybe(0.4):
            _restart(story, random.choice(others), lose_disk=story.maybe(0.3))
        story.burst(others, 2)
    story.heal()
    for _ in range(2):
        story.wait(0.5, 8.0)
        story.burst(story.names)
    if story.maybe(0.4):
        story.stop(absent, graceful=0.5)
    return story.steps


def wrong_clock(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a member whose clock is wrong at startup, or during restarts and partitions."""
    story = Story(random, names, ["sessions"])
    node, *others = story.shuffled()
    error = draw_intensity(random, 3.0, 1e6) * random.choice([1, 1, -1])
    story.burst([node], 8)
    story.burst(story.names)
    story.wait(0.1, 1.0)
    if story.maybe(0.8):
        story.stop(node, graceful=0.3)
        story.wait(0.1, 0.5)
    story.add("jump", node=node, seconds=error)
    story.add("restart", node=node, **({"lose_disk": True} if story.maybe(0.4) else {}))
    for _ in range(random.randint(1, 3)):
        story.wait(0.05, 1.0)
        story.burst(story.names)
        story.wait(0.5, 8.0)
        if story.maybe(0.4):
            story.isolate(node)
        elif story.maybe(0.5):
            _restart(story, random.choice(others))
    story.add("jump", node=node, seconds=-error)
    story.heal()
    story.wait(0.1, 2.0)
    story.burst([node], 8)
    return story.steps


def restart_in_window(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a member that spends its quota, and restarts with a wrong clock in the same window.

    A minority misses the first request for the quota, and can vote for the new process.
    """
    story = Story(random, names, ["limit"])
    node, *others = story.shuffled()
    error = draw_intensity(random, 20.0, 1e6) * (-1 if story.maybe(0.85) else 1)
    # The rate limiter's first window is not usable.
    story.at = round(random.uniform(20.0, 23.0), 3)
    minority = others[: max(1, len(others) // 2)]
    story.add("cut", name="mute", pairs=[[node, other] for other in minority])
    story.burst([node])
    story.stop(node, graceful=0.2)
    story.wait(0.1, 0.5)
    story.add("mend", name="mute")
    story.add("jump", node=node, seconds=error)
    story.add("restart", node=node)
    story.wait(0.5, 4.0)
    story.add("jump", node=node, seconds=-error)
    for _ in range(2):
        story.wait(0.1, 2.0)
        for member in (node, *others):
            story.burst([member], 2)
    return story.steps


STORIES: dict[Callable[[Random, Sequence[str]], list[Step]], int] = {
    absence: 4,
    restarts: 2,
    full_shutdown: 3,
    wrong_clock: 2,
    rollback: 2,
    late_transfer: 2,
    failed_handoff: 1,
    erased_counter: 1,
    restart_in_window: 1,
}
"""Each story with its weight."""
