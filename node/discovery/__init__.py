"""Service discovery: the registry, health checks and client-side load balancing."""
