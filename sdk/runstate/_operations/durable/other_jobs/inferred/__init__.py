"""Replay the waits for other jobs of plain durable queues, and of histories before format 5."""
