"""Measure the memory that a node uses and may use."""
