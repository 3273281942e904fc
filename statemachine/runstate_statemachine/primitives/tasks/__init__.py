"""Tasks: queued work with a key and exactly one result."""
