"""Acquire a meter's limits for each call, and settle them."""
