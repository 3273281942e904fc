"""Lookups, flags and formatting that several commands share."""
