"""Measure the capacity of one cluster with thousands of simulated agents."""
