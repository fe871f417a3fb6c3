"""Runs user-defined commands, and terminates them together with their child processes."""
