"""Writes the parts of a counter directly, including parts with takeover marks."""

TAKEN_OVER = {
    "old": (7, 2, 0, 0, (("new", 4, 7, 0, 2),)),
    "new": (14, 2, 0, 0),
}
"""The parts that release 0.3.0 stored after `new` had added 4, taken over `old`, and added 3."""


def write_parts(counter, parts):
    writes = [(counter._prefix + name.encode(), part, 0) for name, part in parts.items()]
    counter._kernel.write_many(writes, ())
