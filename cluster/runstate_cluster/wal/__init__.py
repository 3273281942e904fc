"""The write-ahead log (WAL), which stores the Raft log, term and vote."""
