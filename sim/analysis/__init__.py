"""Trace analysis: timelines, trace diffs, determinism checks and the HTML report."""
