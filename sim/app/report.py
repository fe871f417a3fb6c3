"""Renders a failed run of an application as the simulator's HTML report."""

from math import inf
from typing import NamedTuple

from coterie.node.errors import leaf_exceptions
from coterie.sim.analysis.report import MICROSECOND, diagram_data, render_page
from coterie.sim.app.explanation import select
from coterie.sim.app.runner import Run
from coterie.sim.app.wording import describe
from coterie.sim.app.writes import AppWrite, Note
from coterie.sim.environment.trace import NO_INDEX, Kind, Record

MAX_MESSAGE_CHARS = 600


class Row(NamedTuple):
    """An event of the report. Rows sort by their position in the trace."""

    position: int
    order: float
    record: Record
    name: str | None = None
    """The name of the value or topic, if the event belongs to the application."""


def render_failure(run: Run, error: BaseException, explanation: str, command: str) -> str:
    """Return the page for a `run` that has kept its log, and whose `explanation` is complete."""
    history = run.history
    indexes = {name: index for index, name in enumerate(run.hosts)}
    assert history.log is not None
    assert run.wiretap is not None
    shown = select(history, len(indexes), run.link_faults, error)
    # The application's events are not in the trace. Each precedes the event at its position.
    added: list[AppWrite | Note] = [*history.writes, *history.notes]
    rows = []
    for event in added:
        if isinstance(event, Note):
            text = f"{'LEADERS' if event.place.kind == 'leader' else 'APPLICATION'} {event.text}"
        else:
            text = f"{'LOST_WRITES' if event in shown.marked else 'WRITES'} {describe(event)}"
        payload = text.encode(errors="replace")
        record = Record(event.at, Kind.WRITE, indexes[event.node], NO_INDEX, payload, NO_INDEX)
        rows.append(Row(event.position, event.order, record, str(event.place.names[0])))
    ended_at = history.ended_at or 0
    rows += [Row(index, inf, each) for index, each in enumerate(history.log) if each.at <= ended_at]
    rows.sort()
    log = [row.record for row in rows]
    end = ended_at // MICROSECOND
    leaf = next(leaf_exceptions(error))
    data = diagram_data(log, run.wiretap, len(indexes), run.link_faults, end)
    for category in data["categories"]:
        category["is_hidden"] |= category["symbol"] == "arrow" or category["id"] == "ICMP"
    rows = rows[data["events"]["omitted"] :]
    focus = (n for n, row in enumerate(rows) if shown.focus and row.order == shown.focus.order)
    names = {n: row.name for n, row in enumerate(rows) if row.name is not None}
    message = f"{type(leaf).__name__}: {leaf}"[:MAX_MESSAGE_CHARS]
    return render_page(
        data
        | {
            "command": command,
            "seed": run.seed,
            "traceHash": run.trace_hash,
            "nodes": list(indexes),
            "end": end,
            "sent": sum(record.kind in (Kind.DELIVER, Kind.LOSE, Kind.REFUSE) for record in log),
            "violations": [],
            "failure": {
                "message": message,
                "explanation": explanation,
                "focus": next(focus, -1),
                "names": names,
            },
        }
    )
