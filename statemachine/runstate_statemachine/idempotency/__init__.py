"""Stored responses, which make retried requests idempotent."""
