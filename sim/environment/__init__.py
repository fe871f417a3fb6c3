"""Simulated hosts and the network that connects them, in virtual time."""
