"""A cluster with data directories and an exact limit, on the virtual network."""

from collections import Counter

from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import KEY_BYTES
from tests.gossip.virtual_network import WALL, VirtualNetwork, address_of

RATE = 30
KEY = b"k" * KEY_BYTES
DAY = 86_400


class QuotaCluster:
    """Starts and stops members, and counts the admitted hits of each key and window.

    The first window that the members can vote on begins 5 s after they start.
    """

    def __init__(self, size=3, *, per=DAY, seed=1, spare=(), diskless=()):
        self.net = VirtualNetwork(seed=seed)
        self.names = [f"n{number}" for number in range(size)]
        self.expected = [*self.names, *spare]
        self.diskless = diskless
        self.length = per * SECOND
        self.admitted = Counter()
        self._wall = (WALL // self.length + 1) * self.length - 5 * SECOND
        self.start(*self.names)
        self.net.run(6 - self.net.now / SECOND)

    def start(self, *names, wait=True, **options):
        """Start the members `names` from their directories, and wait until they are ready."""
        for label in names:
            self.net.peer(
                label,
                join=[address_of(other) for other in self.net.peers if other != label],
                recovered=None if label in self.diskless else self.copy(label),
                wall=self._wall,
                expected=self.expected,
                **options,
            )
        if wait:
            self.net.until(lambda: all(self.net.peers[n].readiness.ready for n in names), 60)

    def stop(self, *names):
        """Let the members `names` leave together."""
        for name in names:
            self.net.leave(self.net.peers[name])
        self.net.until(lambda: all(self.net.peers[name].phase == "left" for name in names), 60)
        for name in names:
            self.net.kill(name)

    def restart(self, *names):
        self.stop(*names)
        self.start(*names)

    def copy(self, name):
        return dict(self.net.disks.get(name, {}))

    def restore(self, name, copy):
        """Kill the member `name`, and start it from `copy`."""
        self.net.kill(name)
        self.net.disks[name] = dict(copy)
        self.start(name)

    def skip_to_next_window(self, *, offset):
        """Move all clocks to `offset` seconds after the start of the next window."""
        wall = self._wall + self.net.now
        self._wall += (wall // self.length + 1) * self.length + round(offset * SECOND) - wall

    def submit(self, name, n=1, key=KEY):
        """Hit the limit at the member `name`, and return the hit, which may be undecided."""
        peer, hits = self.net.peers[name], []

        def count():
            if hits and hits[0].admitted:
                self.admitted[key, peer.store.clock.wall() // self.length] += n

        hits.append(
            peer.components.exact_limits.hit(key, self.length, RATE, n, self.net.now, count)
        )
        count()
        self.net.perform_effects(peer)
        return hits[0]

    def hit(self, name, n=1, key=KEY):
        """Return whether the member `name` admits `n` hits."""
        hit = self.submit(name, n, key)
        self.net.until(lambda: hit.admitted is not None, 10)
        return hit.admitted

    def drain(self, *names, key=KEY):
        """Return how many more hits the members `names` admit, by default all that are running."""
        self.net.run(1.1)
        admitted = 0
        for name in names or [*self.net.peers]:
            while self.hit(name, key=key):
                admitted += 1
        return admitted
