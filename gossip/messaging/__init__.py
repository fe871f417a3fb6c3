"""Application messaging: broadcast events, queries and query responses."""
