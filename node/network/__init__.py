"""Networking: UDP sockets, address parsing and seed resolution."""
