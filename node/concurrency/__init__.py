"""Locks, clocks and threads that stay correct under signal handlers and interrupts."""
