"""Mutants of presence, ownership and elections. See `mutants`."""

from coterie.gossip.coordination.elections import Elections
from coterie.gossip.coordination.ownership import Ownership
from coterie.gossip.coordination.presence import Presences
from coterie.gossip.member import replica_name


def entries_belong_to_names(patch):
    """Keep the presence entries of an exited process if a new process has the same name."""
    original = Presences._apply_membership

    def patched(self):
        before = dict(self._running)
        original(self)
        names = {claim.name for claim in self._membership.others()}
        for replica, name in before.items():
            if replica not in self._running and name in names:
                self._running[replica] = name
                for key, held in self._entries_by_replica.get(replica, {}).items():
                    self._update_index(key, None, held)

    patch.setattr(Presences, "_apply_membership", patched)


def keeps_entries_of_failed_members(patch):
    """Keep the presence entries of a failed member."""
    original = Presences._apply_membership

    def patched(self):
        original(self)
        for claim in self._membership.failed():
            replica = replica_name(claim.extensions)
            if replica not in self._running:
                self._running[replica] = claim.name
                for key, held in self._entries_by_replica.get(replica, {}).items():
                    self._update_index(key, None, held)

    patch.setattr(Presences, "_apply_membership", patched)


def leads_without_confirmation(patch):
    """Let a candidate lead as soon as it has claimed a term."""
    patch.setattr(Elections, "_collect_confirmations", lambda self, candidacy, now: True)


def leader_ignores_later_terms(patch):
    """Keep leading even though another leader has a later term."""
    original = Elections.resign

    def resign(self, candidacy, why="it resigned"):
        if "later term" not in why:
            original(self, candidacy, why)

    patch.setattr(Elections, "resign", resign)


def leader_ignores_finished_successors(patch):
    """Keep leading if the successor has finished before the two leaders meet."""
    original = Elections.resign

    def resign(self, candidacy, why="it resigned"):
        if "has led" not in why:
            original(self, candidacy, why)

    patch.setattr(Elections, "resign", resign)


def terms_use_the_wall_clock(patch):
    """Take terms from the wall clock, regardless of the terms already seen."""
    original = Elections._propose

    def propose(self, candidacy, now):
        clock, tick = self._store.clock, type(self._store.clock).tick
        try:
            type(clock).tick = lambda self, after=0: self.wall()
            original(self, candidacy, now)
        finally:
            type(clock).tick = tick

    patch.setattr(Elections, "_propose", propose)


def never_refreshes_owners(patch):
    """Never refresh the cached list of members that may own keys."""
    original = Ownership.clear_cache

    def forget(self):
        self._version = self._membership.version
        if not self._candidates:
            original(self)

    patch.setattr(Ownership, "clear_cache", forget)


CAUGHT_BY = {
    terms_use_the_wall_clock: (
        "tests/gossip/coordination/test_elections.py"
        "::test_terms_increase_despite_disk_loss_and_slow_clock[0]"
    ),
}
"""The mutants that random plans rarely catch, each with the test that does."""
