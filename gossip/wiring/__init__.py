"""Constructs the protocol components of a member, connects them, and runs their deferred work."""
