"""The wire format: message types, their encoding and validation, and the encrypted envelope."""
