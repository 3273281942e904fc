"""Barriers: wait until enough participants have arrived."""
