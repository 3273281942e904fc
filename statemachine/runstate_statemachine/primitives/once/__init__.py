"""Once: one stored result per key."""
