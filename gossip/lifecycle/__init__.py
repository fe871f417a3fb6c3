"""A member's own life cycle: readiness, naming, clone detection, and leaving."""
