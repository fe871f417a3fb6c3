"""Decrypts each incoming datagram, and routes its messages to the protocol components."""
