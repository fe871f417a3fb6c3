"""The log of a node: its event names, its prefix and the membership lines."""
