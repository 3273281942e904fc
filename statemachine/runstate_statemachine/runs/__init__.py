"""The tree of runs."""
