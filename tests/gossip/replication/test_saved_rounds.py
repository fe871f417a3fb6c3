"""Tests for the loading of a saved round of confirmations."""

from unittest.mock import Mock

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.crdt.core.context import NO_BASELINE
from coterie.gossip.persistence import ROUND_CHECKPOINT_KEY, Persistence
from coterie.gossip.replication.checkpoint_rounds import CheckpointRounds, Phase


def test_loaded_checkpoint_does_not_give_its_baseline_to_an_equal_record():
    """A store that loaded such a context could never fetch another baseline."""
    store = Store("a", HybridClock())
    store.open("m", LWWMap)["key"] = 1
    persistence = Persistence({})
    CheckpointRounds(store, Mock(), persistence)._take_checkpoint()
    records = dict(persistence.pending)
    # A context that has another baseline makes the checkpoint create its own.
    store.open("m", LWWMap)["key"] = 2
    store.use_baseline(store.context.as_baseline())
    assert CheckpointRounds(store, Mock(), Persistence(records)).phase is Phase.FIRST_ROUND
    assert store.decode(records[ROUND_CHECKPOINT_KEY]).known.baseline is NO_BASELINE
