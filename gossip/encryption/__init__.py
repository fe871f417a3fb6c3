"""Encryption, authentication and replay protection of datagrams, and the cluster keyring."""
