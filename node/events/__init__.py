"""Delivers a node's events to the application's subscriptions."""
