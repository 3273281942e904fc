"""The tasks and groups for which a postponed task waits."""
