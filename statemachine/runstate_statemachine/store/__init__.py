"""In-memory tables, their indexes and their snapshot encoding."""
