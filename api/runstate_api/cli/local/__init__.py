"""`runstate up`: a cluster on this machine."""
