"""Regenerates the table in docs/reference/metrics.md from the metrics of a temporary node."""

import logging
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio

from coterie import Config, Node
from coterie.agent.http import metrics
from coterie.node.configuration.key_derivation import new_secret

PAGE = Path(__file__).parent.parent / "docs" / "reference" / "metrics.md"

HEADER = """\
| Name | Type |
| --- | --- |
"""


async def read_rows(data_dir: str) -> list[str]:
    """Return a table row for each metric, except the standard metrics of the process."""
    # A node exports some metrics only if it has limits, a certificate and a commit.
    config = Config(
        bind="127.0.0.1:0",
        secret=new_secret(),
        data_dir=data_dir,
        memory_limit="1 GiB",
        disk_limit="1 GiB",
    )
    async with Node(config) as node:
        node.counter("commits").increment()
        await node.sync(acks=1, timeout=30)
        # A metric without samples does not show its labels, so take them from the calls.
        with patch.object(metrics, "coterie_metric", wraps=metrics.coterie_metric) as spy:
            kinds = {metric.name: metric.kind for metric in metrics.metrics(node, {}, {}, expiry=0)}
    rows = []
    for name, _values, *labels in (call.args for call in spy.call_args_list):
        selector = f"{name}{{{', '.join(labels)}}}" if labels else name
        rows.append(f"| `{selector}` | {kinds[name]} |\n")
    return rows


def updated_page() -> str:
    """Return the text of the page, with a current table."""
    with TemporaryDirectory() as data_dir:
        rows = "".join(trio.run(read_rows, data_dir))
    before, rest = PAGE.read_text("utf-8").split(HEADER)
    _old_rows, after = rest.split("\n\n", 1)
    return f"{before}{HEADER}{rows}\n{after}"


if __name__ == "__main__":
    # The node would warn that it leaves with the only copy of its data.
    logging.disable(logging.WARNING)
    PAGE.write_text(updated_page(), "utf-8")
