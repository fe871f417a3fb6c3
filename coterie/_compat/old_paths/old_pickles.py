"""Serves the former path `coterie.old_pickles`, if it is imported before any subpackage."""

import sys

from coterie._compat import old_pickles

sys.modules[__name__] = old_pickles
