"""Measures and estimates delays: round-trip times, network coordinates and local health."""
