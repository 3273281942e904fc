"""Consensus: elections, replication, proposals and linearizable reads."""
