"""Failure detection: probes, probe order, ICMP errors and network coordinates."""
