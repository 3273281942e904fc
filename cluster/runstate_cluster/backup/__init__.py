"""Creating, scheduling and verifying backups."""
