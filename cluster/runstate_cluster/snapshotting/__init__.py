"""Taking, sending and installing snapshots, and log compaction."""
