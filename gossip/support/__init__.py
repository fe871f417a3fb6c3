"""Facilities that all protocol components use, such as timers, hooks and random streams."""
