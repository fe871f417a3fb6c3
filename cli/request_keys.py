"""Sends the writes of a command with idempotency keys, so that the user can repeat the command."""

import argparse
import os
from collections.abc import Callable, Mapping
from itertools import count
from string import punctuation
from typing import Any
from urllib.parse import quote

from coterie.agent.client import AgentProblemError, AgentUnreachableError

Response = dict[str, Any]


def send_once(
    args: argparse.Namespace, send: Callable[..., Response], headers: Mapping[str, str]
) -> Response:
    """Call `send` with `headers`, and with a key if the subcommand has `--idempotency-key`."""
    if "idempotency_key" not in args:
        return send(headers=headers)
    is_new = args.idempotency_key is None
    key, numbers = vars(args).setdefault(
        "request_keys", (os.urandom(12).hex() if is_new else args.idempotency_key, count())
    )
    # Each request of a command needs a key of its own.
    number = next(numbers)
    header = quote(f"{key}.{number}" if number else key, safe=punctuation)
    keyed = {**headers, "Idempotency-Key": header}
    if is_new:
        keyed["Prefer"] = ", ".join(filter(None, (headers.get("Prefer"), "new-key")))
    try:
        return send(headers=keyed)
    except AgentProblemError as error:
        if error.status == 503:
            error.add_note(_repeat_hint(key))
        raise
    except AgentUnreachableError as error:
        if error.was_sent:
            error.add_note(_repeat_hint(key))
        raise


def _repeat_hint(key: str) -> str:
    return f"to repeat the command safely, add --idempotency-key {key}"
