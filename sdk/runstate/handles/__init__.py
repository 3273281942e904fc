"""Handles: the low-level API. Each resource has an async class and a `Blocking*` class with the same methods."""
