"""Finds a seed that has restarted, before the seed starts a second, empty cluster.

A seed without a data directory has no address of any other member, so the cluster has to contact
the seed. The seed waits for this only briefly. When the member at a configured join address is
suspected or leaves, the other members therefore send join requests to that address at short
intervals, until a member responds there.

A seed that is killed and restarts at once is suspected only after its next probe. Different members
probe it in turn, so two probes can be almost two intervals apart, which is longer than the seed
waits. One member therefore sends beacons to a single seed. The new process cannot decrypt them, but
keeps waiting while they arrive.
"""

from heapq import nsmallest

from coterie.crdt import Store
from coterie.gossip.member import Address, Claim, Recipient
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

from .reconnect import MAX_JOIN_FANOUT, Reconnect

POLL_INTERVAL_NS = 300 * MILLISECOND
"""Interval between join requests to a vacated address. A restarted seed is found within a second
even if two requests are lost.
"""

RECENT_VACANCY_NS = 60 * SECOND
"""For how long all members poll a vacated address. Afterwards only `PERMANENT_POLLERS` do."""

MAX_RECENT_POLLERS = 16
"""Average number of members that poll a recently vacated address in each interval."""

PERMANENT_POLLERS = 1
"""How many members keep polling a vacated address. The members with the lowest names are chosen."""

STANDBY_INTERVAL_NS = 5 * SECOND
"""How often the other members check whether they have become a permanent poller."""

BEACON_INTERVAL_NS = SECOND
"""Interval between the beacons to a single seed, if probes are less frequent."""


class SeedWatch:
    """Polls the configured join addresses whose members have gone."""

    def __init__(self, shared: PeerContext, reconnect: Reconnect, store: Store) -> None:
        self._store = store
        self._membership = shared.membership
        self._timers = shared.timers.scope(SeedWatch)
        self._random = shared.random.stream("seed watch")
        self._work = shared.work
        self._outbox = shared.outbox
        self._probe_interval = shared.timing.probe_interval
        self._reconnect = reconnect
        self._vacated_at: dict[Address, int] = {}
        self._newly_vacated: list[Address] = []
        self._has_become_ready = False
        self._single_seed: Claim | None = None
        """The result of `_find_single_seed` for the member table with `_table_version`."""
        self._table_version = -1

    def on_probe(self, target: Claim) -> None:
        """Send any beacon together with a periodic probe, which saves an idle member a timer."""
        is_due = self._probe_interval <= BEACON_INTERVAL_NS < 2 * self._probe_interval
        if not is_due or not self._store.entries:
            return
        if self._table_version != self._membership.version:
            self._table_version = self._membership.version
            self._single_seed = self._find_single_seed()
        if self._single_seed is None or self._single_seed.name == target.name:
            return
        # The join address may have been removed, as that of a sibling is after the join.
        if self._reconnect.addresses.leading_to(self._single_seed.name):
            self._outbox.send_beacon(self._single_seed)

    def on_ready(self) -> None:
        """Start watching the seeds, including those that were gone before this member started."""
        self._has_become_ready = True
        self._work.add("seeds")

    def on_member_lost(self, name: str) -> None:
        """Handle the member `name`, which is suspected, has failed or has left."""
        if addresses := self._reconnect.addresses.leading_to(name):
            self._newly_vacated += addresses
            self._work.add("seeds")

    def run_pending(self, now: int) -> None:
        """Start polling the addresses that have just been vacated."""
        if self._has_become_ready:
            self._has_become_ready = False
            self._start_watching(now)
        self._vacated_at |= dict.fromkeys(self._newly_vacated, now)
        self._newly_vacated = []
        due = self._timers.deadline("poll")
        if due is None or due > now + POLL_INTERVAL_NS:
            self._poll(now)

    def _start_watching(self, now: int) -> None:
        # A member that is alone already contacts its join addresses every second.
        if self._membership.others():
            for address in self._reconnect.addresses.vacant():
                self._vacated_at.setdefault(address, now - RECENT_VACANCY_NS)
        if self._probe_interval > BEACON_INTERVAL_NS:
            self._timers.set("beacon", now + BEACON_INTERVAL_NS, self._send_beacon)

    def _send_beacon(self, now: int) -> None:
        if seed := self._find_single_seed():
            self._outbox.send_beacon(seed)
        delay = BEACON_INTERVAL_NS if seed else self._probe_interval
        self._timers.set("beacon", now + delay, self._send_beacon)

    def _find_single_seed(self) -> Claim | None:
        """Return the only running seed, if this member is the one that sends beacons to it."""
        # A seed that knows other seeds finds its cluster by itself. A disk may have been replaced.
        seeds = self._reconnect.addresses.running_seeds()
        if len(seeds) == 1 and self._is_permanent_poller(except_for=seeds[0].name):
            return seeds[0]
        return None

    def _poll(self, now: int) -> None:
        vacant = self._reconnect.addresses.vacant()
        self._vacated_at = {at: self._vacated_at[at] for at in vacant if at in self._vacated_at}
        if not self._vacated_at:
            return
        addresses = list(self._vacated_at)
        delay = POLL_INTERVAL_NS
        if not self._is_permanent_poller():
            is_chosen = self._random.random() * len(self._membership) < MAX_RECENT_POLLERS
            recent = [at for at in addresses if now - self._vacated_at[at] < RECENT_VACANCY_NS]
            addresses = recent if is_chosen else []
            delay = POLL_INTERVAL_NS if recent else STANDBY_INTERVAL_NS
        for address in self._random.sample(addresses, min(len(addresses), MAX_JOIN_FANOUT)):
            self._reconnect.send_join(Recipient(address))
        self._timers.set("poll", now + delay, self._poll)

    def _is_permanent_poller(self, except_for: str = "") -> bool:
        names = [
            claim.name for claim in self._membership.full_members() if claim.name != except_for
        ]
        return self._membership.me.name in nsmallest(PERMANENT_POLLERS, names)
