"""Verbs: the high-level decorators and functions of `Runstate`, such as `once`, `limit` and `queue`."""
