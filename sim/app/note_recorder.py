"""Records the changes of presence and leadership that one simulated process sees."""

from collections.abc import Callable
from typing import Any

from coterie.crdt.core.values import key_to_element
from coterie.gossip.coordination.presence import PresenceEntry
from coterie.sim.app.history import History, Process
from coterie.sim.app.stand_ins import intercept
from coterie.sim.app.wording import abbreviate
from coterie.sim.app.writes import Place


class NoteRecorder:
    """Attaches itself to `process`, and adds notes to `history`."""

    def __init__(self, history: History, process: Process) -> None:
        self._history = history
        self._process = process
        self._is_applying_membership = False
        """Whether entries are changing because their member has failed or returned."""
        presences = process.peer.components.presences
        intercept(presences, "_apply_membership", self._on_membership)
        intercept(presences, "_update_index", self._on_presence)
        intercept(process.peer.components.elections, "campaign", self._on_campaign)

    def _on_membership(self, apply: Callable[[], None]) -> None:
        self._is_applying_membership = True
        apply()
        self._is_applying_membership = False

    def _on_presence(
        self,
        update: Callable[..., None],
        key: str,
        old: PresenceEntry | None,
        new: PresenceEntry | None,
    ) -> None:
        update(key, old, new)
        stored = new or old
        replica = key.partition("/")[0]
        owner = self._history.processes.get(replica) or self._history.exits.get(replica)
        if stored is None or owner is None or stored.topic.startswith("\0"):
            return
        entry = key_to_element(stored.entry)
        subject = f"{abbreviate(entry)} in the presence {abbreviate(stored.topic)}"
        place = Place("presence", (stored.topic,), repr(entry))
        if self._is_applying_membership:
            change = "alive, and sees" if new else "gone, and no longer sees"
            self._history.add_note(
                self._process, place, f"considers {owner.name} {change} its {subject}"
            )
        elif owner is self._process:
            self._history.add_note(
                self._process, place, f"{'now has' if new else 'no longer has'} {subject}"
            )

    def _on_campaign(
        self,
        campaign: Callable[..., Any],
        *arguments: Any,
        notify: Callable[[], None],
        **options: Any,
    ) -> Any:
        def on_change() -> None:
            if candidacy.term is not None:
                text = f"becomes the leader of {candidacy.name!r}"
                if candidacy.end_reason:
                    text = f"stops leading {candidacy.name!r}: {candidacy.end_reason}"
                self._history.add_note(self._process, Place("leader", (candidacy.name,)), text)
            notify()

        candidacy = campaign(*arguments, notify=on_change, **options)
        return candidacy
