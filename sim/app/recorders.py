"""Connects each simulated process to the history of its run."""

from coterie.gossip import Peer
from coterie.sim.app.history import History, Process
from coterie.sim.app.note_recorder import NoteRecorder
from coterie.sim.app.shard_recorder import ShardRecorder
from coterie.sim.app.store_recorder import StoreRecorder


class Recorders:
    """The recorders of one run."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._shards = ShardRecorder(history)

    def attach(self, name: str, peer: Peer) -> None:
        """Record the process that has just started on node `name`, unless the run has ended."""
        if self._history.ended_at is not None:
            return
        process = Process(peer, name)
        self._history.processes[peer.store.replica] = process
        StoreRecorder(self._history, process)
        NoteRecorder(self._history, process)
        self._shards.attach(process)
