"""Requests that wait for a state change."""
