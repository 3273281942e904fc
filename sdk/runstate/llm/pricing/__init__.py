"""Estimate the tokens of a call, and price them."""
