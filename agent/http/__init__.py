"""Route handlers of the agent's HTTP API, with one module per group of resources."""
