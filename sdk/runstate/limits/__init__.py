"""Shared results and shared limits: `once`, `budget`, `limit` and `slots`. DESIGN.md follows a call."""
