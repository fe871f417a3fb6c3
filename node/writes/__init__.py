"""Sends and commits the application's writes without waiting for the driver."""
