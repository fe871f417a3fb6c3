"""Drives a `gossip.Peer` on a real socket, and decides when it runs."""
