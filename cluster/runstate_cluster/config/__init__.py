"""Node options and their validation."""
