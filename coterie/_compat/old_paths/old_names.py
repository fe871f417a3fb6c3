"""Serves the former path `coterie.old_names`, if it is imported before any subpackage."""

import sys

from coterie._compat import old_names

sys.modules[__name__] = old_names
