"""Renders a failed run of an application as the simulator's HTML report."""

from __future__ import annotations

from coterie.node.errors import leaf_exceptions
from coterie.sim.analysis.report import MICROSECOND, diagram_data, render_page
from coterie.sim.app.explanation import describe
from coterie.sim.app.history import Note
from coterie.sim.app.runner import Run
from coterie.sim.app.writes import AppWrite
from coterie.sim.environment.trace import NO_INDEX, Kind, Record

MAX_MESSAGE_CHARS = 600


def render_failure(run: Run, error: BaseException, explanation: str, command: str) -> str:
    """Return the page for a `run` that has kept its log, and whose `explanation` is complete."""
    history, indexes = run.history, {name: index for index, name in enumerate(run.hosts)}
    assert history.log is not None
    assert run.wiretap is not None
    # The application's events are not in the trace. Each precedes the event at its position.
    added: list[tuple[AppWrite | Note, str, str]] = [
        *((w, "LOST_WRITES" if w.is_marked else "WRITES", describe(w)) for w in history.writes),
        *((note, "LEADERS", note.text) for note in history.notes),
    ]
    rows = []
    for event, category, text in added:
        node, payload = indexes[event.node], f"{category} {text}".encode(errors="replace")
        rows.append(
            (event.position, 0, Record(event.at, Kind.WRITE, node, NO_INDEX, payload, NO_INDEX))
        )
    ended_at = history.ended_at or 0
    rows += [(index, 1, each) for index, each in enumerate(history.log) if each.at <= ended_at]
    log = [record for *_, record in sorted(rows, key=lambda row: row[:2])]
    end, leaf = ended_at // MICROSECOND, next(leaf_exceptions(error))
    data = diagram_data(log, run.wiretap, len(indexes), run.link_faults, end)
    for category in data["categories"]:
        category["is_hidden"] |= category["symbol"] == "arrow" or category["id"] == "ICMP"
    message = f"{type(leaf).__name__}: {leaf}"[:MAX_MESSAGE_CHARS]
    return render_page(
        data
        | {
            "command": command,
            "seed": run.seed,
            "traceHash": run.trace_hash,
            "nodes": [*indexes],
            "end": end,
            "sent": sum(record.kind in (Kind.DELIVER, Kind.LOSE, Kind.REFUSE) for record in log),
            "violations": [],
            "failure": {"message": message, "explanation": explanation},
        }
    )
