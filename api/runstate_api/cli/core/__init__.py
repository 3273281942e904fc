"""Errors and terminal output for all commands."""
