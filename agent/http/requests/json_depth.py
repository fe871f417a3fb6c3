"""Rejects deeply nested JSON before the parser sees it.

The parser of Python 3.13 recurses for up to 10,000 levels in C. That overflows the stack of a
thread on Alpine Linux, which has 1 MiB, and crashes the process.
"""

from __future__ import annotations

import json
from itertools import accumulate

MAX_JSON_DEPTH = 1000
"""Python's default recursion limit, which has always applied on Python 3.11."""

_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Turns each bracket into the signed byte by which it changes the depth."""

_OTHER_BYTES = bytes(set(range(256)).difference(b"[{]}"))


def decode_text(body: bytes) -> str:
    """Return the text of the JSON `body`. Raise `RecursionError` if it is nested too deeply."""
    text = body.decode(json.detect_encoding(body), "surrogatepass")
    if text.count("[") + text.count("{") > MAX_JSON_DEPTH:
        unescaped = text.replace("\\\\", "").replace('\\"', "")
        outside_strings = "".join(unescaped.split('"')[::2]).encode("ascii", "ignore")
        steps = memoryview(outside_strings.translate(_STEPS, _OTHER_BYTES)).cast("b")
        if max(accumulate(steps), default=0) > MAX_JSON_DEPTH:
            raise RecursionError(f"the body is nested deeper than {MAX_JSON_DEPTH} levels")
    return text
