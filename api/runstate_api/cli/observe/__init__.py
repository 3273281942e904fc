"""Read-only commands that show what a space is doing."""
