"""Endpoints for the declared operations and queries."""
