"""Diagnostics for operators: process statistics, reachability and tracing."""
