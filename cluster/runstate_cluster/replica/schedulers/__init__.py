"""Entries that the leader proposes when their time comes."""
