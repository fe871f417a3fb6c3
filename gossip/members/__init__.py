"""SWIM membership: the member table, suspicion, dissemination, anti-entropy and reconnection."""
