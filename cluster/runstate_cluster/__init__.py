"""Raft replication and storage. All I/O, clocks and randomness that the state machine depends on live here."""
