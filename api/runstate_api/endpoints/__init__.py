"""Endpoints that the node serves itself, outside the state machine."""
