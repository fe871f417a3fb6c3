"""Service discovery over DNS."""
