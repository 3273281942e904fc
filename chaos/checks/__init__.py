"""Checks of request histories, the final cluster state, queue counters and backups."""
