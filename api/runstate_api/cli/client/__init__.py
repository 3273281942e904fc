"""Finding and calling a cluster."""
