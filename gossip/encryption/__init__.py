"""Encryption, authentication and replay protection of datagrams, and the cluster keyring.

* *Closed keyring*: a keyring that admits only the members that it lists, because an expelled member
  may know its secrets. It stays closed until an operator adds a new secret.
"""
