"""`runstate inspect`: print the WAL or snapshot of a data directory."""
