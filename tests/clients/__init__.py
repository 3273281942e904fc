"""Compatibility tests that run the unmodified released clients against real nodes."""
