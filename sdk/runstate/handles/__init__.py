"""Handles: the low-level API, with one object for each resource.

Each handle has an async class and a `Blocking*` class, which call the same coroutines on the private loop. Both are
written by hand, so that editors and type checkers see which methods block.
"""
