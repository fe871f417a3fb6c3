"""Counts function calls, as a measure of cost that does not depend on the host."""

import sys


class Calls:
    """Counts the calls of this thread in a `with` block."""

    count = 0

    def __enter__(self):
        def called(_, event, __):
            self.count += event in ("call", "c_call")

        sys.setprofile(called)
        return self

    def __exit__(self, *_):
        sys.setprofile(None)
