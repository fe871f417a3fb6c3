"""The steps of a node's start. `node/runtime.py` runs them in order."""
