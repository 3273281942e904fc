"""The batch in each system. Curator runs on an older Python, so what it imports from here must be valid there."""
