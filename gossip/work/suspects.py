"""Keeps a job that kills its process from using up the attempts of the jobs beside it.

A job whose worker has vanished is a suspect. If all suspects ran side by side, the deadly one would
take the others with it at every attempt. If each ran alone, two ordinary restarts would make a
worker with twenty tasks run one job at a time. So suspects run side by side at first, and at its
late attempts a suspect runs beside no other suspect.
"""

from collections.abc import Iterator

from .claims import Attempt, Claims

FIRST_LATE_ATTEMPT = 4


class Suspects:
    """The suspects of one queue that run in this process, and those that wait for them."""

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self._admitted: dict[bytes, bool] = {}
        """Whether the attempt is late, by the ID of each suspect that may still be running."""
        self.waiting: dict[bytes, None] = {}
        """The IDs of the suspects that are not handed out until an admitted one has changed."""

    def may_run(self, attempt: Attempt) -> bool:
        """Return whether the suspect of `attempt` may run beside the running ones."""
        running = self._running()
        return not (running and (_is_late(attempt) or any(running.values())))

    def admit(self, attempt: Attempt) -> None:
        self._admitted = self._running() | {attempt.id: _is_late(attempt)}

    def release_after(self, job_id: bytes) -> Iterator[bytes]:
        """Yield the suspects that stop waiting, because the claim of `job_id` has changed."""
        while job_id in self._admitted and self.waiting:
            yield self.waiting.popitem()[0]

    def _running(self) -> dict[bytes, bool]:
        is_running = self._claims.is_running
        return {each: is_late for each, is_late in self._admitted.items() if is_running(each)}


def _is_late(attempt: Attempt) -> bool:
    return attempt.is_last or attempt.number >= FIRST_LATE_ATTEMPT
