"""Replication of the data between members, and frames that are larger than a datagram."""
