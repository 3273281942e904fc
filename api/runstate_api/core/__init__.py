"""Limits, counters and the interface to the replica."""
