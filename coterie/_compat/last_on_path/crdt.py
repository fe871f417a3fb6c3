"""Aliases `crdt` to `coterie.crdt`. Python finds this stub only if no other `crdt` exists."""

import sys

# Unregister the stub before the slow import, because another thread may import this name.
del sys.modules[__name__]

from coterie._compat.old_names import find_top_level  # noqa: E402

find_top_level()

# Another thread may already hold this stub, so give it the contents of the real package.
globals().update(vars(__import__(__name__)))
