"""The time on which the members agree, although their wall clocks differ."""
