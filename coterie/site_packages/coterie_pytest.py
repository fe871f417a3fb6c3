"""Loads coterie's pytest plugin in an installed wheel, without importing `coterie`.

pytest imports this name wherever it finds coterie's metadata. A path file cannot provide the name:
after `pip install --target`, the metadata is on `PYTHONPATH`, where Python reads no path files.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

PLUGIN_DIRECTORY = os.path.join(os.path.dirname(__file__), "coterie", "sim", "pytest_plugin")

spec = PathFinder.find_spec(__name__, [PLUGIN_DIRECTORY])
if spec is None or spec.loader is None:
    raise ImportError(f"the pytest plugin is not in {PLUGIN_DIRECTORY}; try: reinstall coterie")
plugin = module_from_spec(spec)
# The import statement returns the module that is registered when this file ends.
sys.modules[__name__] = plugin
spec.loader.exec_module(plugin)
