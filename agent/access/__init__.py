"""Access control for the agent's APIs: bearer tokens, TLS certificates and origin checks."""
