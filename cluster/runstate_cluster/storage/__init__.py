"""The data directory and the LMDB snapshots in it."""
