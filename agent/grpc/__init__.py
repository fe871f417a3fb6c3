"""The agent's gRPC API."""
