"""Infrastructure shared by all handlers: routing, bodies, errors, schemas and event streams."""
