"""Keeps counters exact and small while the processes that write them come and go."""
