"""The settings of a node: their definitions, sources and validation."""
