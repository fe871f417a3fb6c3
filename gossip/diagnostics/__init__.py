"""The counters and warnings that a member provides for operators."""
