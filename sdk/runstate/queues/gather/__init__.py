"""Send many jobs, and collect their results."""
