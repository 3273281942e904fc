"""Receive deliveries, run their handlers and report their outcomes, many at a time."""
