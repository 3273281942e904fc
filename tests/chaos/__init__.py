"""Tests of the chaos suite: its checkers against known-bad histories, and its components in isolation."""
