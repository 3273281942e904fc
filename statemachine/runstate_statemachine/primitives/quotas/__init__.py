"""Quotas: shared rate limits."""
