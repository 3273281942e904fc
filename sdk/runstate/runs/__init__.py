"""Runs: the current one, who owns a call, and the waits that belong to a run."""
