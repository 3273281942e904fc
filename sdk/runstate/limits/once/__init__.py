"""The `once` verb."""
