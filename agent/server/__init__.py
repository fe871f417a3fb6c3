"""The agent's HTTP server: connection handling, HTTP/1.1, HTTP/2, middleware and route assembly."""
