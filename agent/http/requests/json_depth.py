"""Rejects deeply nested JSON before the parser sees it.

The parser recurses in C for as long as the thread's stack lasts. Without a limit of our own, the
same body would be valid on one host and not on another, such as Alpine Linux with its 1 MiB.
"""

import json
from itertools import accumulate

MAX_JSON_DEPTH = 1000
"""Python's default recursion limit."""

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
