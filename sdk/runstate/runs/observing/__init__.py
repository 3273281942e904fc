"""The events and the state of runs."""
