"""Online membership changes with real processes."""
