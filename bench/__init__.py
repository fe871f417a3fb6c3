"""Benchmarks that run on the local host, with one module per topic."""
